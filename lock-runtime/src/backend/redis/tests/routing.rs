//! How the backend uses the router: reconnecting, grouping keys by node and replaying releases.

use super::*;
use crate::backend::QueueAction;
use crate::backend::server_queue_entry::QueueEntry;
use crate::client::router::cluster::tests::{cluster_with, follow, install, route};
use crate::client::router::tests::{one_server, refusing};
use crate::client::script::{NO_OP, ScriptForm};
use crate::client::tests::{MS, UnixServer, WITHIN, failing, quick_options as options};

/// Creates an unreachable Cluster with this map.
fn cluster(owners: &[(&str, u16)]) -> Arc<Cluster> {
    let (options, _) = failing(StoreErrorKind::Connection, MS);
    cluster_with(options.with_hooks(Arc::<LockHooks>::default()), owners)
}

#[tokio::test(start_paused = true)]
async fn renewal_reconnects_once_after_readonly() {
    let server = refusing("EVAL", "READONLY replica");
    let router = one_server(server.address(), options(ConnectSettings::default()));
    let backend = RedisBackend::new(router, Arc::default(), WITHIN);
    assert!(backend.extend_all(&[&target("a")], WITHIN).await.answers[0].is_err());
    let probes = server.count(&format!("EVALSHA {}", NO_OP.named(ScriptForm::Hash).1));
    assert_eq!(server.count("EVALSHA") - probes, 2);
}

#[tokio::test(start_paused = true)]
async fn first_waiter_queues_even_with_a_short_timeout() {
    let server = UnixServer::start(Duration::ZERO, |command| match command.split_once(' ') {
        Some(("SUBSCRIBE", channel)) => format!(">3\r\n+subscribe\r\n+{channel}\r\n:1"),
        // The lock is held.
        Some(("EVALSHA", _)) => "*5\r\n:1\r\n:500\r\n:1000\r\n:0\r\n:1".to_owned(),
        _ => "+OK".to_owned(),
    });
    let hooks = Arc::new(LockHooks::with_server_queue());
    let router = one_server(
        server.address(),
        options(ConnectSettings::default()).with_hooks(hooks.clone()),
    );
    let backend = RedisBackend::new(router, hooks, MS * 60);
    let sent = InDoubt::default();
    backend.check(&target("a")).await.ok();
    let ask = AcquireOptions {
        watch: true,
        queues: QueueAction::Stays,
        ..AcquireOptions::default()
    };
    backend.acquire(&target("a"), ask, &sent).await.unwrap();
    assert!(QueueEntry::of(&sent).is_some());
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
    assert_eq!(due(), [] as [std::string::String; 0]);
    follow(&cluster, &mut route("a"), "MOVED 15495 redis:2");
    assert_eq!(due(), ["a"]);
}
