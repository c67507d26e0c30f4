//! An outage does not fail a nested call while its caller's lease covers enough of its ttl
//! (guarantees 7 and 12).

use std::future::ready;
use std::time::Duration;

use lock_runtime::{LockError, LockErrorKind, LockManager, LockRequest};
use tests::events::Recorder;
use tests::managers::{patient, patient_behind_a_proxy};
use tests::proxy::{Command, Fault, Flow, Proxy};
use tests::server::RedisServer;

use super::TTL;

/// Returns a call whose ttl is this percentage of its caller's.
fn nested(locks: &LockManager, percent: u32) -> LockRequest {
    locks.lock("order:7", TTL * percent / 100)
}

async fn record(call: LockRequest) -> Result<(), LockError> {
    call.run(ready(Ok(()))).await
}

fn take_requests(proxy: &Proxy) -> usize {
    let commands = proxy.take_commands();
    commands
        .into_iter()
        .filter(Command::is_about_a_lock)
        .count()
}

fn reject_requests(proxy: &Proxy) {
    proxy.every_where(Command::is_about_a_lock, Fault::error("ERR out of order"));
}

#[tokio::test]
async fn call_with_the_ttl_of_its_caller_sends_nothing() {
    let (_server, proxy, locks) = patient_behind_a_proxy().await;
    let pay = nested(&locks, 100).run(async {
        take_requests(&proxy);
        reject_requests(&proxy);
        let recorded = record(nested(&locks, 100)).await;
        assert_eq!(take_requests(&proxy), 0);
        proxy.pass();
        recorded
    });
    pay.await.unwrap();
}

#[tokio::test]
async fn call_runs_although_its_extension_times_out() {
    let server = RedisServer::start().await;
    let proxy = Proxy::start(server.port());
    let builder = patient().response_timeout(Duration::from_secs(2));
    let locks = builder.connect(&proxy.url()).await.unwrap();
    for renews in [false, true] {
        let call = |percent| match nested(&locks, percent) {
            call if renews => call.renew(),
            call => call,
        };
        let pay = call(100).run(async {
            proxy.replies(Flow::Hold);
            let recorded = record(call(120)).await;
            proxy.pass();
            recorded
        });
        pay.await.unwrap();
    }
}

/// In a stall, a request for each call would use up one response timeout after another.
#[tokio::test]
async fn failed_extension_is_logged_and_repeated_immediately_only_if_less_than_half_remains() {
    let (events, _installed) = Recorder::install();
    let (_server, proxy, locks) = patient_behind_a_proxy().await;
    let pay = nested(&locks, 100).run_with_lease(async |lease| {
        take_requests(&proxy);
        reject_requests(&proxy);
        for requests in [1, 0, 0] {
            record(nested(&locks, 150)).await.unwrap();
            assert_eq!(take_requests(&proxy), requests);
        }
        for call in [nested(&locks, 210), nested(&locks, 210).renew()] {
            let error = record(call).await.unwrap_err();
            assert!(error.is_unavailable() && !error.is_retryable(), "{error}");
            assert_eq!(take_requests(&proxy), 1);
        }
        // After a successful extension, calls get their whole ttl again.
        proxy.pass();
        for percent in [210, 300] {
            record(nested(&locks, percent)).await.unwrap();
            assert!(lease.remaining() > TTL * (percent - 30) / 100);
        }
    });
    pay.await.unwrap();
    let mut warnings = events.events();
    warnings.retain(|event| event.field("outcome") == "renewal_failed");
    let [warning] = &warnings[..] else {
        panic!("{warnings:?}")
    };
    assert_eq!(warning.field("key"), "lock:order:7");
    assert!(warning.field("error").contains("out of order"));
}

#[tokio::test]
async fn failed_extension_is_repeated_after_a_tenth_of_the_ttl() {
    let (server, proxy, locks) = patient_behind_a_proxy().await;
    let pay = nested(&locks, 100).run(async {
        reject_requests(&proxy);
        record(nested(&locks, 120)).await?;
        proxy.pass();
        tokio::time::pause();
        tokio::time::advance(TTL * 12 / 100).await;
        tokio::time::resume();
        let remaining = async { Ok::<_, LockError>(server.pttl("lock:order:7").await) };
        nested(&locks, 120).run(remaining).await
    });
    assert!(pay.await.unwrap() > 60_000);
}

#[tokio::test]
async fn lost_lease_still_fails_the_call() {
    let (server, proxy, locks) = patient_behind_a_proxy().await;
    let pay = nested(&locks, 100).run_with_lease(async |_| {
        reject_requests(&proxy);
        record(nested(&locks, 150)).await.unwrap();
        proxy.pass();
        server.del("lock:order:7").await;
        for (percent, kind) in [(210, LockErrorKind::Lost), (150, LockErrorKind::Reentrant)] {
            let error = record(nested(&locks, percent)).await.unwrap_err();
            assert_eq!(error.kind(), kind, "{error}");
        }
    });
    pay.await.unwrap();
}
