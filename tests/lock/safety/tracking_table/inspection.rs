//! `inspect`, `remove` and `list`, which read keys without locking them.

use tests::locks::lock_exclusive;
use tests::managers::{patient, patient_behind_a_proxy};
use tests::monitor::Monitor;
use tests::proxy::Fault;
use tests::server::RedisServer;

use super::scene::{Deployment, Scene, enable_tracking};

type Spelling = fn(&Scene<'_>) -> String;

/// A full key is first read with the prefix doubled, and that key is absent even if the lock is
/// held.
const SPELLINGS: [(&str, Spelling); 2] = [
    ("name", |scene| scene.key.clone()),
    ("full key", |scene| scene.full_key()),
];

#[tokio::test]
async fn inspect_leaves_no_entry() {
    for on in Deployment::all().await {
        for (spelling, key) in SPELLINGS {
            on.once(&format!("free, by {spelling}"), async |scene| {
                assert_eq!(scene.locks.inspect(&key(scene)).await.unwrap(), None);
            })
            .await;
            on.each_mode(&format!("held, by {spelling}"), async |scene| {
                let guard = scene.hold().await;
                let found = scene.locks.inspect(&key(scene)).await.unwrap().unwrap();
                assert_eq!(found.key, scene.full_key());
                guard.release().await;
            })
            .await;
        }
    }
}

#[tokio::test]
async fn remove_leaves_no_entry() {
    for on in Deployment::all().await {
        for (spelling, key) in SPELLINGS {
            on.once(&format!("free, by {spelling}"), async |scene| {
                assert!(!scene.locks.remove(&key(scene), "token").await.unwrap());
            })
            .await;
            on.each_mode(&format!("held, by {spelling}"), async |scene| {
                let token = scene.hold().await.detach();
                for (token, is_removed) in [("other", false), (&token, true), (&token, false)] {
                    let removed = scene.locks.remove(&key(scene), token).await;
                    assert_eq!(removed.unwrap(), is_removed, "{token}");
                }
            })
            .await;
        }
    }
}

#[tokio::test]
async fn list_leaves_no_entry() {
    for on in Deployment::all().await {
        on.each_mode("free and held", async |scene| {
            assert_eq!(scene.locks.list(&scene.key).await.unwrap().locks, []);
            let guard = scene.hold().await;
            assert_eq!(scene.locks.list(&scene.key).await.unwrap().locks.len(), 1);
            guard.release().await;
        })
        .await;
    }
}

#[tokio::test]
async fn list_leaves_no_entry_for_a_lock_that_is_released_after_the_scan() {
    let (server, proxy, locks) = patient_behind_a_proxy().await;
    enable_tracking(&server, &locks).await;
    let scanned = b"*2\r\n$1\r\n0\r\n*1\r\n$13\r\nlock:released\r\n";
    proxy.next("SCAN", Fault::ReplaceReply(scanned.to_vec()));
    assert_eq!(locks.list("*").await.unwrap().locks, []);
    proxy
        .wait_for_where(|sent| sent.is_script_on("lock:released"))
        .await;
    assert_eq!(server.tracked_keys().await, 0);
}

/// `GETEX` counts as a write, so a server can reject it although it allows reads.
#[tokio::test]
async fn inspect_writes_nothing_and_works_if_the_server_rejects_getex() {
    let conditions: [&[&str]; 5] = [
        &["PING"],
        &["CONFIG", "SET", "maxmemory", "1"],
        &["CONFIG", "SET", "min-replicas-to-write", "1"],
        &["REPLICAOF", "127.0.0.1", &tests::free_port().to_string()],
        &["ACL", "SETUSER", "default", "-getex"],
    ];
    for condition in conditions {
        let server = RedisServer::start().await;
        let locks = patient().connect(&server.url()).await.unwrap();
        enable_tracking(&server, &locks).await;
        server.set_px("lock:held", "theirs", 600_000).await;
        server.call::<()>(condition).await;
        let changes = server.info_number("rdb_changes_since_last_save").await;

        assert_eq!(locks.inspect("free").await.unwrap(), None, "{condition:?}");
        let found = locks.inspect("held").await.unwrap().unwrap();
        assert_eq!(found.holders[0].token(), "theirs", "{condition:?}");
        let after = server.info_number("rdb_changes_since_last_save").await;
        assert_eq!(after, changes, "{condition:?}");
    }
}

/// The ACL for exclusive locks has neither command, and a rejection would appear in `ACL LOG`.
#[tokio::test]
async fn inspect_sends_getex_only_if_the_server_tracks_keys() {
    for is_allowed in [true, false] {
        let server = RedisServer::start().await;
        if !is_allowed {
            let deny = ["ACL", "SETUSER", "default", "-client"];
            server.call::<()>(&deny).await;
        }
        let locks = patient().connect(&server.url()).await.unwrap();
        let monitor = Monitor::attach(&server);
        locks.inspect("free").await.unwrap();
        let guard = lock_exclusive(&locks, "first").await.unwrap();
        server.del(guard.key()).await;
        guard.lost().await;
        locks.inspect("free").await.unwrap();
        let sent = monitor.settled().await;
        let count = sent.iter().filter(|sent| sent.is("GETEX")).count();
        assert_eq!(count, usize::from(is_allowed));
    }
}
