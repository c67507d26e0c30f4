//! Fencing tokens: a number that increases with each acquisition (guarantee 15).

use lock_runtime::{LockError, LockErrorKind, LockManager, OnDrop, redis_lock};
use tests::locks::{TTL, backends, behind_a_proxy, lock_exclusive};
use tests::monitor::Monitor;
use tests::proxy::Fault;
use tests::{PATIENCE, eventually};

#[redis_lock(key = "order:<id>", ttl = "10s", fenced, lease = lock, manager = locks)]
async fn write(locks: &LockManager, id: u64) -> Result<u64, LockError> {
    Ok(lock.fence().expect("a fenced lease has a fencing token"))
}

#[tokio::test]
async fn fencing_token_increases_even_after_data_loss() {
    for backend in backends().await {
        let micros = std::time::SystemTime::UNIX_EPOCH
            .elapsed()
            .unwrap()
            .as_micros();
        let mut last = u64::try_from(micros).unwrap() - 1_000_000;
        for n in 0..20 {
            let fence = write(
                if n % 2 == 0 {
                    &backend.locks
                } else {
                    &backend.other_process
                },
                1,
            )
            .await
            .unwrap();
            assert!(fence > last, "{fence} after {last}");
            last = fence;
        }
        if let Some(server) = &backend.server {
            let left = server.pttl("fence:{lock:order:1}").await;
            assert!(
                left > 6 * 86_400_000,
                "the counter must expire in about a week, but has {left} ms left"
            );
            // Fencing tokens keep increasing after the server loses its data, because they are
            // derived from the server's clock.
            server.flush().await;
            assert!(write(&backend.locks, 1).await.unwrap() > last);
        }
        let plain = lock_exclusive(&backend.locks, "order:1").await.unwrap();
        assert_eq!(plain.fence(), None, "an unfenced lease has a fencing token");
    }
}

/// Covers guarantee 5 (bounded time and memory).
#[tokio::test]
async fn fencing_token_costs_no_extra_round_trip() {
    let [backend, _] = backends().await;
    let monitor = Monitor::attach(backend.server.as_ref().unwrap());
    monitor.settled().await;
    drop(monitor.take());
    write(&backend.locks, 1).await.unwrap();
    let wire: Vec<_> = monitor
        .wire()
        .await
        .iter()
        .map(|command| command.args[0].clone())
        .collect();
    assert_eq!(wire, ["EVALSHA", "EVALSHA"]);
}

/// If the fencing counter is ahead of the server's clock, for example because a previous server's
/// clock was fast, the next fencing token is the counter plus 1.
#[tokio::test]
async fn fencing_token_increases_even_if_its_counter_is_ahead_of_the_clock() {
    let [backend, _] = backends().await;
    let server = backend.server.as_ref().unwrap();
    server
        .set_px("fence:{lock:order:1}", "9000000000000000", 60_000)
        .await;
    assert_eq!(
        write(&backend.locks, 1).await.unwrap(),
        9_000_000_000_000_001
    );
}

/// Covers guarantee 4 (accurate errors).
#[tokio::test]
async fn fenced_option_is_rejected_for_shared_and_multi_key_locks() {
    for backend in backends().await {
        for request in [
            backend.locks.lock("a", TTL).shared(),
            backend.locks.lock_all(["a", "b"], TTL),
        ] {
            let error = request.fenced().acquire(OnDrop::Release).await.unwrap_err();
            assert!(error.kind() == LockErrorKind::InvalidOption, "{error}");
        }
    }
}

#[redis_lock(key = "order:<id>", ttl = "10s", manager = locks)]
async fn plain_outer(locks: &LockManager, id: u64) -> Result<(), LockError> {
    assert_eq!(
        write(locks, id).await.unwrap_err().kind(),
        LockErrorKind::Reentrant
    );
    Ok(())
}

#[redis_lock(key = "order:<id>", ttl = "10s", fenced, lease = lock, manager = locks)]
async fn fenced_outer(locks: &LockManager, id: u64) -> Result<(), LockError> {
    assert_eq!(Some(write(locks, id).await?), lock.fence());
    Ok(())
}

/// Covers guarantee 7 (re-entrancy).
#[tokio::test]
async fn nested_fenced_call_requires_a_fenced_outer_call() {
    for backend in backends().await {
        plain_outer(&backend.locks, 1).await.unwrap();
        fenced_outer(&backend.locks, 1).await.unwrap();
    }
}

/// If the counter key has the wrong type, the call fails and leaves no lock. After the counter is
/// deleted, an acquisition that is retried because its reply was lost still gets a fencing token
/// (guarantees 3 and 15).
#[tokio::test]
async fn fenced_acquire_fails_on_a_corrupt_counter_but_survives_a_lost_reply() {
    let (server, proxy, locks, _) = behind_a_proxy().await;
    let _: i64 = server.call(&["RPUSH", "fence:{lock:x}", "a list"]).await;
    let fenced = async || locks.lock("x", TTL).fenced().acquire(OnDrop::Release).await;
    assert!(fenced().await.unwrap_err().is_unavailable());
    eventually("the lock key is deleted", PATIENCE, async || {
        !server.exists("lock:x").await
    })
    .await;
    server.del("fence:{lock:x}").await;
    proxy.next("EVALSHA", Fault::CutReply);
    let guard = fenced().await.unwrap();
    assert!(guard.fence() > Some(0));
}
