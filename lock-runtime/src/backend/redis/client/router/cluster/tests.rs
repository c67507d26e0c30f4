#![cfg(unix)]

use futures_util::FutureExt as _;
use tokio::time::timeout;

use super::*;
use crate::backend::Backend as _;
use crate::backend::redis::client::router::Router;
use crate::backend::redis::replay::{PendingRelease, ReleaseLog};
use crate::backend::redis::tests::{MS, WITHIN, at, error, failing, target, unused_connection};
use crate::backend::redis::{LockHooks, RedisBackend};

/// Creates an unreachable Cluster with this map.
fn cluster(owners: &[(&str, u16)]) -> Arc<Cluster> {
    let (options, _) = failing(StoreErrorKind::Connection, MS);
    let cluster = Arc::new(Cluster::new(
        vec![at(1)],
        Arc::new(options.with_hooks(Arc::<LockHooks>::default())),
    ));
    install(&cluster, owners);
    cluster
}

/// Assigns the slot of each key to the node at its port.
fn install(cluster: &Arc<Cluster>, owners: &[(&str, u16)]) {
    let range = |&(key, port): &(&str, u16)| Range {
        first: hash_slot(key),
        last: hash_slot(key),
        owner: ("redis".to_owned(), port),
    };
    cluster.install(
        &Arc::new(cluster.new_node(at(1))),
        owners.iter().map(range).collect(),
    );
}

fn route(key: &str) -> Route {
    Route::to(Slot(hash_slot(key)), Lane::Plain)
}

/// Returns the pause and the next node after this error reply.
fn follow(cluster: &Arc<Cluster>, route: &mut Route, reply: &str) -> (Duration, String) {
    let Some(pause) = cluster.on_error(route, &unused_connection(), &error(reply)) else {
        panic!("{reply}")
    };
    (pause, cluster.next_server(route).unwrap().name())
}

#[test]
fn keys_are_grouped_by_node() {
    let router = Router::Cluster(cluster(&[("a", 1), ("b", 2), ("c", 1)]));
    let targets = ["a", "b", "c"].map(target);
    let backend = RedisBackend::new(router, Arc::default(), WITHIN);
    assert_eq!(
        backend.server_of(&targets[0]),
        backend.server_of(&targets[2])
    );
    assert_ne!(
        backend.server_of(&targets[0]),
        backend.server_of(&targets[1])
    );
}

#[test]
fn node_without_slots_is_removed() {
    let cluster = cluster(&[("a", 1), ("b", 2)]);
    install(&cluster, &[("a", 3), ("b", 2)]);
    let listed: Vec<_> = cluster
        .servers()
        .into_iter()
        .map(|server| server.address)
        .collect();
    assert_eq!(listed, ["redis:2", "redis:3"]);
}

#[test]
fn redirection_loops_are_slowed_down() {
    let cluster = cluster(&[("a", 1)]);
    let mut route = route("a");
    for (kind, node, pause) in [
        ("ASK", "redis:2", Duration::ZERO),
        ("MOVED", "redis:3", Duration::ZERO),
        ("MOVED", "redis:1", PAUSE),
        ("MOVED", "redis:3", PAUSE),
    ] {
        assert_eq!(
            follow(&cluster, &mut route, &format!("{kind} 15495 {node}")),
            (pause, node.to_owned())
        );
    }
}

#[test]
fn moved_without_a_host_name_waits_for_the_map() {
    let cluster = cluster(&[("a", 1)]);
    assert_eq!(
        follow(&cluster, &mut route("a"), "MOVED 15495 ?:2"),
        (PAUSE, "redis:1".to_owned())
    );
}

#[test]
fn missing_host_defaults_to_the_responder() {
    let cluster = cluster(&[]);
    for (host, name) in [("other", "other:2"), ("", "redis:2"), ("?", "redis:2")] {
        assert_eq!(
            cluster
                .node(&mut cluster.map(), (host.to_owned(), 2), Some(&at(1)))
                .name(),
            name
        );
    }
}

#[test]
fn releases_are_replayed_when_their_slot_moves() {
    let cluster = cluster(&[("a", 1), ("b", 1)]);
    let releases = ReleaseLog::from_observer(cluster.observer(route("a").slot).unwrap()).unwrap();
    for key in ["a", "b"] {
        PendingRelease::begin(Arc::clone(&releases), route(key).slot, Duration::ZERO)
            .complete(target(key));
    }
    let due = || -> Vec<String> {
        let due = releases
            .replay_queue()
            .due()
            .now_or_never()
            .unwrap_or_default();
        due.iter()
            .map(|release| release.target.keys[0].to_string())
            .collect()
    };
    install(&cluster, &[("a", 1), ("b", 2)]);
    assert_eq!(due(), ["b"]);
    follow(&cluster, &mut route("a"), "MOVED 15495 redis:1");
    assert!(due().is_empty());
    follow(&cluster, &mut route("a"), "MOVED 15495 redis:2");
    assert_eq!(due(), ["a"]);
}

#[tokio::test(start_paused = true)]
async fn disconnects_refresh_the_map_at_a_limited_rate() {
    let (options, attempts) = failing(StoreErrorKind::Connection, MS);
    let router = Router::from(Cluster::new(vec![at(1)], Arc::new(options)));
    let began = Instant::now();
    for _ in 0..8 {
        router.on_disconnect();
        sleep(REFRESH_INTERVAL / 4).await;
    }
    assert_eq!(*lock(&attempts), [began, began + REFRESH_INTERVAL]);
}

#[tokio::test(start_paused = true)]
async fn connecting_is_retried_unless_rejected() {
    use StoreErrorKind::{Configuration, Connection, Refused};
    for (kind, takes) in [(Refused, MS), (Connection, WITHIN), (Configuration, WITHIN)] {
        let cluster = Arc::new(Cluster::new(vec![at(1)], Arc::new(failing(kind, MS).0)));
        install(&cluster, &[("a", 1)]);
        let deadline = Deadline::start(WITHIN);
        let failure = cluster
            .connection(&route("a"), deadline, Handle::current())
            .await
            .err()
            .unwrap();
        assert_eq!((failure.kind(), deadline.began().elapsed()), (kind, takes));
    }
}

#[tokio::test(start_paused = true)]
async fn node_that_names_an_unreachable_owner_is_suspected() {
    for (key, is_suspected) in [("a", true), ("without an owner", false)] {
        let cluster = cluster(&[("a", 1), ("b", 2)]);
        let runtime = Handle::current();
        // The second node replies with an unchanged map.
        drop(
            cluster
                .refreshes
                .join(&runtime, || sleep(WITHIN / 2).map(|()| Ok(Some(at(2))))),
        );
        assert!(
            cluster
                .connection(&route(key), Deadline::start(WITHIN), runtime)
                .await
                .is_err()
        );
        assert_eq!(
            cluster.suspects.noted(Some(&at(2))).is_some(),
            is_suspected,
            "{key}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn suspicion_expires() {
    let suspects = Suspects::default();
    let began = Instant::now();
    let noted = || {
        [1, 2, 3].map(|port| {
            suspects
                .noted(Some(&at(port)))
                .map(|at| (at - began).as_secs())
        })
    };
    for port in [1, 2, 1] {
        sleep(Duration::from_secs(1)).await;
        suspects.note(Some(&at(port)));
    }
    assert_eq!(noted(), [Some(3), Some(2), None]);
    sleep(Duration::from_secs(9)).await;
    assert_eq!(noted(), [Some(3), None, None]);
}

#[tokio::test(start_paused = true)]
async fn callers_share_a_refresh() {
    let refreshes = Refreshes::default();
    let read = |port: u16| {
        refreshes.join(&Handle::current(), || {
            sleep(WITHIN).map(move |()| Ok(Some(at(port))))
        })
    };
    timeout(MS, read(1)).await.unwrap_err();
    assert_eq!(read(2).await.unwrap(), Some(at(1)));
    assert_eq!(read(3).await.unwrap(), Some(at(3)));
}
