#![cfg(unix)]

use futures_util::FutureExt as _;
use tokio::time::timeout;

use super::super::RedisBackend;
use super::super::recent::UnderWay;
use super::super::source::Source;
use super::super::source::tests::{MS, WITHIN, at, failing};
use super::super::tests::{claim, error, unused_link};
use super::*;
use crate::backend::Backend as _;

/// A cluster that cannot be reached, with this map.
fn cluster(owners: &[(&str, u16)]) -> Arc<Cluster> {
    let (dial, _) = failing(StoreErrorKind::Connection, MS);
    let cluster = Arc::new(Cluster::new(vec![at(1)], Arc::new(dial)));
    install(&cluster, owners);
    cluster
}

/// A new map: the slot of each key belongs to the node at its port.
fn install(cluster: &Cluster, owners: &[(&str, u16)]) {
    let range = |&(key, port): &(&str, u16)| Range {
        first: slot(key),
        last: slot(key),
        owner: ("redis".to_owned(), port),
    };
    cluster.install(&Arc::new(cluster.connections(at(1))), owners.iter().map(range).collect());
}

fn route(key: &str) -> Route {
    Route::to(Place(slot(key)), Purpose::Plain)
}

/// After which pause a request goes to which node, when it has got this reply.
fn follow(cluster: &Arc<Cluster>, route: &mut Route, reply: &str) -> (Duration, String) {
    let Next::Again(pause) = cluster.after_reply(route, &unused_link(), &error(reply)) else {
        panic!("{reply}")
    };
    (pause, cluster.next_server(route).unwrap().name())
}

/// Promise 5, promise 8: leases are renewed together with those of their node, and with no others.
#[test]
fn claims_are_grouped_by_their_nodes() {
    let source = Source::Cluster(cluster(&[("a", 1), ("b", 2), ("c", 1)]));
    let claims = ["a", "b", "c"].map(claim);
    assert_eq!(source.groups(&claims.each_ref()), [vec![0, 2], vec![1]]);
    let backend = RedisBackend::new(source, WITHIN);
    assert_eq!(backend.server_of(&claims[0]), backend.server_of(&claims[2]));
    assert_ne!(backend.server_of(&claims[0]), backend.server_of(&claims[1]));
}

/// Promise 4: the nodes that are listed are those that own a slot, if only one.
#[test]
fn a_node_without_slots_is_forgotten() {
    let cluster = cluster(&[("a", 1), ("b", 2)]);
    install(&cluster, &[("a", 3), ("b", 2)]);
    let listed: Vec<_> = cluster.servers().into_iter().map(|server| server.address).collect();
    assert_eq!(listed, ["redis:2", "redis:3"]);
}

/// Promise 8, promise 11: redirections are followed at once, until nodes seem to name each other.
#[test]
fn redirections_in_a_circle_are_followed_with_pauses() {
    let (cluster, mut route) = (cluster(&[("a", 1)]), route("a"));
    for (kind, node, pause) in [
        ("ASK", "redis:2", Duration::ZERO),
        ("MOVED", "redis:3", Duration::ZERO),
        ("MOVED", "redis:1", PAUSE),
        ("MOVED", "redis:3", PAUSE),
    ] {
        assert_eq!(follow(&cluster, &mut route, &format!("{kind} 15495 {node}")), (pause, node.to_owned()));
    }
}

/// Promise 11: the address of a new owner without a name is not guessed. The request waits for the map.
#[test]
fn an_owner_without_a_name_is_left_to_the_map() {
    let cluster = cluster(&[("a", 1)]);
    assert_eq!(follow(&cluster, &mut route("a"), "MOVED 15495 ?:2"), (PAUSE, "redis:1".to_owned()));
}

/// Promise 11: a node is at the host of the one that announces it only if it has none of its own.
#[test]
fn a_node_is_where_it_is_announced() {
    let cluster = cluster(&[]);
    for (host, name) in [("other", "other:2"), ("", "redis:2"), ("?", "redis:2")] {
        assert_eq!(cluster.node(&mut cluster.map(), (host.to_owned(), 2), Some(&at(1))).name(), name);
    }
}

/// Promise 3, promise 11: a release is repeated when its slot has another owner, whether a map says so or a redirection.
#[test]
fn releases_follow_their_slots() {
    let cluster = cluster(&[("a", 1), ("b", 1)]);
    for key in ["a", "b"] {
        let place = route(key).place;
        let releases = Source::Cluster(Arc::clone(&cluster)).releases(place).unwrap();
        UnderWay::begin(releases, place, Duration::ZERO).answered(claim(key));
    }
    let due = || -> Vec<String> {
        let due = cluster.dial.undone().due().now_or_never().unwrap_or_default();
        due.iter().map(|release| release.claim.keys[0].to_string()).collect()
    };
    install(&cluster, &[("a", 1), ("b", 2)]);
    assert_eq!(due(), ["b"]);
    follow(&cluster, &mut route("a"), "MOVED 15495 redis:1");
    assert!(due().is_empty());
    follow(&cluster, &mut route("a"), "MOVED 15495 redis:2");
    assert_eq!(due(), ["a"]);
}

/// Promise 8, promise 11: when connections end the map is read again, but not for each of them.
#[tokio::test(start_paused = true)]
async fn trouble_has_the_map_read_at_intervals() {
    let (dial, attempts) = failing(StoreErrorKind::Connection, MS);
    let (source, began) = (Source::from(Cluster::new(vec![at(1)], Arc::new(dial))), Instant::now());
    for _ in 0..8 {
        source.note_trouble();
        sleep(REFRESH_INTERVAL / 4).await;
    }
    assert_eq!(*lock(&attempts), [began, began + REFRESH_INTERVAL]);
}

/// Promise 5, promise 9: a node is tried for as long as a request has time, unless it refuses us.
#[tokio::test(start_paused = true)]
async fn only_a_refusal_ends_a_request_at_once() {
    use StoreErrorKind::{Configuration, Connection, Refused};
    for (kind, takes) in [(Refused, MS), (Connection, WITHIN), (Configuration, WITHIN)] {
        let cluster = Arc::new(Cluster::new(vec![at(1)], Arc::new(failing(kind, MS).0)));
        install(&cluster, &[("a", 1)]);
        let deadline = AnswerDeadline::start(WITHIN);
        let failure = cluster.link(&route("a"), deadline, Handle::current(), None).await.err().unwrap();
        assert_eq!((failure.kind(), deadline.began().elapsed()), (kind, takes));
    }
}

/// Promise 11: a node that names an owner which cannot be reached may be cut off. One that names none is not suspected.
#[tokio::test(start_paused = true)]
async fn a_node_that_names_a_dead_owner_is_suspected() {
    for (key, is_suspected) in [("a", true), ("without an owner", false)] {
        let (cluster, runtime) = (cluster(&[("a", 1), ("b", 2)]), Handle::current());
        // The second node answers with the same map.
        drop(cluster.readings.join(&runtime, || sleep(WITHIN / 2).map(|()| Ok(Some(at(2))))));
        assert!(cluster.link(&route(key), AnswerDeadline::start(WITHIN), runtime, None).await.is_err());
        assert_eq!(cluster.cut_off.noted(Some(&at(2))).is_some(), is_suspected, "{key}");
    }
}

/// Promise 11: each node is suspected for ten seconds from the last time that it gave cause.
#[tokio::test(start_paused = true)]
async fn a_suspicion_passes() {
    let (cut_off, began) = (CutOff::default(), Instant::now());
    let noted = || [1, 2, 3].map(|port| cut_off.noted(Some(&at(port))).map(|at| (at - began).as_secs()));
    for port in [1, 2, 1] {
        sleep(Duration::from_secs(1)).await;
        cut_off.note(Some(&at(port)));
    }
    assert_eq!(noted(), [Some(3), Some(2), None]);
    sleep(Duration::from_secs(9)).await;
    assert_eq!(noted(), [Some(3), None, None]);
}

/// Promise 8, promise 11: a reading goes on without its caller, and is shared while it lasts and no longer.
#[tokio::test(start_paused = true)]
async fn callers_share_a_reading() {
    let readings = Readings::default();
    let read =
        |port: u16| readings.join(&Handle::current(), || sleep(WITHIN).map(move |()| Ok(Some(at(port)))));
    timeout(MS, read(1)).await.unwrap_err();
    assert_eq!(read(2).await.unwrap(), Some(at(1)));
    assert_eq!(read(3).await.unwrap(), Some(at(3)));
}
