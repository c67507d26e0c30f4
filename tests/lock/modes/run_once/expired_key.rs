//! Work that succeeds after its key has gone is still retained, unless the key has another holder
//! (guarantee 2).

use std::future::ready;
use std::pin::pin;
use std::time::Duration;

use lock_runtime::{LockError, LockManager, redis_lock};
use tests::events::{self, Recorder};
use tests::locks::{TTL, backends};
use tests::managers::{patient, patient_behind_a_proxy};
use tests::process::ran_in_separate_process;
use tests::proxy::{Command, Fault};
use tests::quorum::QuorumSet;
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};

const RETENTION: Duration = Duration::from_mins(10);

async fn overrun(locks: &LockManager, key: &str) -> Result<(), LockError> {
    let has_expired = async || locks.inspect(key).await.unwrap().is_none();
    eventually("the key has expired", PATIENCE, has_expired).await;
    Ok(())
}

#[redis_lock(key = "awaited", ttl = "1s", hold_after_ok = RETENTION, manager = locks)]
async fn awaited(locks: &LockManager) -> Result<(), LockError> {
    overrun(locks, "awaited").await
}

#[redis_lock(key = "background", ttl = "1s", hold_after_ok = RETENTION, release = background, manager = locks)]
async fn background(locks: &LockManager) -> Result<(), LockError> {
    overrun(locks, "background").await
}

#[redis_lock(key = "nested", ttl = "1s", manager = locks)]
async fn nested(locks: &LockManager) -> Result<(), LockError> {
    let once = locks.lock("nested", Duration::from_millis(10));
    let once = once.hold_after_ok(RETENTION);
    once.run(overrun(locks, "nested")).await
}

fn retains(command: &Command) -> bool {
    command.is("SET") && command.words()[2].ends_with(" kept")
}

async fn is_done(locks: &LockManager, key: &'static str) -> bool {
    let duplicate = locks.lock(key, TTL).hold_after_ok(RETENTION);
    let result = duplicate.run(ready(Ok::<_, LockError>(()))).await;
    result.is_err_and(|error| error.is_done())
}

#[tokio::test]
async fn duplicate_does_not_repeat_work_that_has_outlasted_its_lease() {
    for backend in backends().await {
        let locks = &backend.locks;
        tokio::try_join!(awaited(locks), background(locks), nested(locks)).unwrap();
        for key in ["awaited", "background", "nested"] {
            let exists = async || locks.inspect(key).await.unwrap().is_some();
            eventually(key, PATIENCE, exists).await;
            assert!(is_done(&backend.other_process, key).await, "{key}");
            let stored = locks.inspect(key).await.unwrap().unwrap();
            let left = stored.holders[0].expires_in().unwrap();
            assert!(RETENTION / 2 < left && left <= RETENTION, "{left:?}");
        }
    }
}

#[tokio::test]
async fn overrun_is_still_reported() {
    let (events, _installed) = Recorder::install();
    let server = RedisServer::start().await;
    let locks = patient().connect(&server.url()).await.unwrap();
    awaited(&locks).await.unwrap();
    assert!(is_done(&locks, "awaited").await);
    let is_overrun = |event: &events::Event| event.field("outcome") == "expired";
    events.wait_for(is_overrun).await;
}

/// The second release finds the key that the first has retained.
#[tokio::test]
async fn overrun_is_reported_if_the_call_is_dropped_while_it_retains_the_key() {
    if ran_in_separate_process().await {
        return;
    }
    let events = events::global();
    let (server, proxy, locks) = patient_behind_a_proxy().await;
    proxy.next_where(retains, Fault::HoldReply);
    {
        let call = pin!(awaited(&locks));
        let is_retained = async || {
            let value = server.get("lock:awaited").await;
            value.is_some_and(|value| value.ends_with(" kept"))
        };
        tokio::select! {
            result = call => panic!("{result:?}"),
            () = eventually("the key is retained", PATIENCE, is_retained) => {}
        }
    }
    proxy.pass();
    let is_overrun = |event: &events::Event| event.field("outcome") == "expired";
    events.wait_for(is_overrun).await;
    assert_eq!(proxy.commands().into_iter().filter(retains).count(), 1);
}

#[tokio::test]
async fn request_is_not_repeated_on_a_new_connection() {
    let (server, proxy, locks) = patient_behind_a_proxy().await;
    proxy.next_where(retains, Fault::CutRequest);
    awaited(&locks).await.unwrap();
    locks.shutdown(PATIENCE).await.unwrap();
    assert_eq!(proxy.commands().into_iter().filter(retains).count(), 1);
    assert!(!server.exists("lock:awaited").await);
}

#[tokio::test]
async fn holder_that_comes_after_the_release_keeps_its_key() {
    let (server, proxy, locks) = patient_behind_a_proxy().await;
    proxy.next_where(retains, Fault::HoldRequest);
    let other_client = async {
        proxy.wait_for_where(retains).await;
        server.set("lock:awaited", "other").await;
        proxy.pass();
    };
    tokio::join!(awaited(&locks), other_client).0.unwrap();
    assert_eq!(server.get("lock:awaited").await.unwrap(), "other");
}

#[tokio::test]
async fn key_is_not_recreated_after_a_failure_or_for_several_keys() {
    let (server, proxy, locks) = patient_behind_a_proxy().await;
    let failure = || LockError::builder(lock_runtime::LockErrorKind::Busy).build();
    for (call, result) in [
        (locks.lock("a", TTL).hold_after_ok(TTL), Err(failure())),
        (locks.lock("a", TTL).hold_at_least(TTL), Ok(())),
        (locks.lock_all(["a", "b"], TTL).hold_after_ok(TTL), Ok(())),
    ] {
        let body = async {
            server.flush().await;
            result
        };
        call.run(body).await.ok();
        assert_eq!(server.keys("lock:*").await, [""; 0]);
    }
    assert!(!proxy.commands().iter().any(retains));
}

#[tokio::test]
async fn quorum_does_not_recreate_the_key() {
    let quorum = QuorumSet::start(3).await;
    let locks = patient().connect(&quorum.url()).await.unwrap();
    let body = async {
        let is_stored = async || quorum.count("lock:a").await == 3;
        eventually("every server has the key", PATIENCE, is_stored).await;
        for server in quorum.servers() {
            server.flush().await;
        }
        Ok::<_, LockError>(())
    };
    let call = locks.lock("a", TTL).hold_after_ok(RETENTION);
    call.run(body).await.unwrap();
    locks.shutdown(PATIENCE).await.unwrap();
    assert_eq!(quorum.count("lock:a").await, 0);
}
