#![cfg(unix)]

use tokio::time::timeout;

use super::*;
use crate::client::router::Router;
use crate::client::tests::{MS, WITHIN, at, error, failing, unused_connection};

/// Creates an unreachable Cluster with this map.
fn cluster(owners: &[(&str, u16)]) -> Arc<Cluster> {
    cluster_with(failing(StoreErrorKind::Connection, MS).0, owners)
}

pub(crate) fn cluster_with(options: ConnectConfig, owners: &[(&str, u16)]) -> Arc<Cluster> {
    let cluster = Arc::new(Cluster::new(vec![at(1)], Arc::new(options)));
    install(&cluster, owners);
    cluster
}

/// Assigns the slot of each key to the node at its port.
pub(crate) fn install(cluster: &Arc<Cluster>, owners: &[(&str, u16)]) {
    let range = |&(key, port): &(&str, u16)| Range {
        first: hash_slot(key),
        last: hash_slot(key),
        owner: ("redis".to_owned(), port),
        ids: Vec::new(),
    };
    cluster.install(&unused_connection(), owners.iter().map(range).collect());
}

pub(crate) fn route(key: &str) -> Route {
    Route::to(Slot(hash_slot(key)), Lane::Plain)
}

/// Returns the pause and the next node after this error reply.
pub(crate) fn follow(cluster: &Arc<Cluster>, route: &mut Route, reply: &str) -> (Duration, String) {
    let Some(pause) = cluster.on_error(route, &unused_connection(), &error(reply)) else {
        panic!("{reply}")
    };
    (pause, cluster.next_server(route).unwrap().name())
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
