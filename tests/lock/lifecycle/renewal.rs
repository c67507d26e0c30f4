//! Renewal: a lease lasts exactly as long as its body, and costs a bounded number of commands.

use std::time::{Duration, Instant};

use lock_runtime::{Key, LockError, LockGuard, LockManager, OnDrop, ReleaseOutcome, redis_lock};
use tests::events::{self, Recorder};
use tests::locks::hold;
use tests::managers::{behind_a_proxy, both, patient, patient_behind_a_proxy};
use tests::process::{one_at_a_time, ran_in_separate_process};
use tests::proxy::{Command, Fault, Flow, Proxy};
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};
use tracing::Level;

const TTL: Duration = Duration::from_mins(1);

async fn renewed(locks: &LockManager, key: &str, ttl_ms: u64) -> LockGuard {
    locks
        .lock(Key::verbatim(key), Duration::from_millis(ttl_ms))
        .renew()
        .acquire(OnDrop::Release)
        .await
        .expect("the lock is free")
}

fn is_script(command: &Command) -> bool {
    command.is("EVALSHA") || command.is("EVAL")
}

/// Covers guarantee 1 (mutual exclusion).
#[tokio::test]
async fn lease_is_renewed_every_third_of_its_ttl() {
    let (server, proxy, locks) = patient_behind_a_proxy().await;
    let began = Instant::now();
    let guard = renewed(&locks, "order:1", 3_000).await;
    drop(proxy.take_commands());
    tokio::time::sleep(Duration::from_secs(8)).await;
    let renewals = proxy.take_commands().into_iter().filter(is_script).count();
    let thirds = usize::try_from(began.elapsed().as_millis() / 1_000).unwrap();
    // The range is wide because a busy machine delays some renewals or causes a retry. It still
    // rejects renewing at half the ttl, which would give only two thirds of the expected count.
    assert!(
        (thirds * 3 / 4..=thirds + 1).contains(&renewals),
        "{renewals} renewals in {thirds} renewal periods"
    );
    assert_eq!(
        server.get("lock:order:1").await.as_deref(),
        Some(guard.token())
    );
    assert!(!guard.is_lost());
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
}

/// Covers guarantee 5 (bounded time and memory).
#[tokio::test]
async fn briefly_held_lock_sends_no_renewal() {
    let (_server, proxy, locks) = patient_behind_a_proxy().await;
    drop(proxy.take_commands());
    for _ in 0..20 {
        let guard = renewed(&locks, "order:1", 30_000).await;
        assert_eq!(guard.release().await, ReleaseOutcome::Released);
    }
    assert_eq!(proxy.take_commands().len(), 40, "a SET and an EVALSHA each");
}

#[redis_lock(key = "order:<id>", ttl = "3s", renew, manager = locks, lease = lock)]
async fn block(locks: &LockManager, id: u64) -> Result<bool, LockError> {
    // Block the thread on purpose, so that no tokio task can run on it.
    std::thread::sleep(Duration::from_millis(3_600));
    Ok(lock.is_lost())
}

/// Covers guarantee 1 (mutual exclusion).
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn renewal_continues_while_the_body_blocks_its_thread() {
    let check = async |locks: &LockManager| {
        for id in 0..2 {
            let lost = tokio::spawn({
                let locks = locks.clone();
                async move { block(&locks, id).await.unwrap() }
            });
            assert!(
                !lost.await.unwrap(),
                "the lease was lost while the body blocked its thread"
            );
        }
    };
    let (_server, [redis, memory]) = both().await;
    tokio::join!(check(&redis), check(&memory));
}

/// Covers guarantee 1 (mutual exclusion).
#[tokio::test]
async fn renewal_continues_while_a_current_thread_runtime_is_blocked() {
    let server = RedisServer::start().await;
    let locks = patient().connect(&server.url()).await.unwrap();
    assert!(!block(&locks, 1).await.unwrap());
    assert!(!server.exists("lock:order:1").await);
}

/// Covers guarantee 1 (mutual exclusion).
#[tokio::test(start_paused = true)]
async fn in_memory_lease_is_renewed_while_the_tokio_clock_is_paused() {
    events::enable_callsites();
    let locks = LockManager::in_memory();
    let guard = renewed(&locks, "order:1", 30_000).await;
    tokio::time::advance(Duration::from_secs(3_600)).await;
    assert!(!guard.is_lost() && guard.remaining() > Duration::from_secs(19));
    assert!(
        locks
            .lock("order:1", Duration::from_secs(1))
            .acquire(OnDrop::Release)
            .await
            .unwrap_err()
            .is_busy()
    );
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
}

/// Covers guarantee 9 (recovery).
mod retries {
    use super::*;

    /// Asserts that a lease survives a temporary fault that affects its renewals.
    async fn assert_lease_survives(fault: impl AsyncFnOnce(&RedisServer, &Proxy)) {
        let (server, proxy, locks) = behind_a_proxy().await;
        let guard = renewed(&locks, "order:1", 6_000).await;
        fault(&server, &proxy).await;
        // Only a renewal that is sent after the fault can move the local deadline past `until`.
        let until = Instant::now() + Duration::from_secs(6);
        eventually("the lease is renewed", PATIENCE, async || {
            assert!(!guard.is_lost());
            Instant::now() + guard.remaining() > until
        })
        .await;
        assert_eq!(
            server.get("lock:order:1").await.as_deref(),
            Some(guard.token())
        );
        assert_eq!(guard.release().await, ReleaseOutcome::Released);
    }

    #[tokio::test]
    async fn lease_survives_closed_connections() {
        assert_lease_survives(async |_, proxy| {
            for _ in 0..3 {
                proxy.wait_for_where(is_script).await;
                proxy.cut();
                drop(proxy.take_commands());
            }
        })
        .await;
    }

    /// Covers guarantee 9 (recovery).
    #[tokio::test]
    async fn lease_survives_error_replies() {
        assert_lease_survives(async |_, proxy| {
            for error in [
                "LOADING Redis is loading",
                "BUSY Redis is busy running a script",
                "READONLY no",
                "OOM no",
            ] {
                proxy.next_where(is_script, Fault::error(error));
                proxy.wait_for_where(is_script).await;
                drop(proxy.take_commands());
            }
        })
        .await;
    }

    /// Covers guarantee 9 (recovery).
    #[tokio::test]
    async fn lease_survives_a_lost_reply() {
        assert_lease_survives(async |_, proxy| {
            proxy.next_where(is_script, Fault::SwallowReply);
            proxy.wait_for_where(is_script).await;
        })
        .await;
    }

    #[tokio::test]
    async fn lease_survives_script_flush() {
        assert_lease_survives(async |server, proxy| {
            for _ in 0..3 {
                server.script_flush().await;
                proxy.wait_for_where(is_script).await;
                drop(proxy.take_commands());
            }
        })
        .await;
    }

    #[tokio::test]
    async fn lease_survives_a_short_server_stall() {
        assert_lease_survives(async |server, _| {
            server.pause();
            tokio::time::sleep(Duration::from_millis(2_500)).await;
            server.resume();
        })
        .await;
    }

    /// Renewal is retried only until the local deadline. The lease is then lost, and the loss is
    /// logged (guarantee 4).
    #[tokio::test]
    async fn retries_stop_at_the_local_deadline() {
        if ran_in_separate_process().await {
            return;
        }
        let (_server, proxy, locks) = behind_a_proxy().await;
        let events = events::global();
        let began = Instant::now();
        let guard = renewed(&locks, "order:never-answered", 2_000).await;
        proxy.every_where(is_script, Fault::error("LOADING Redis is loading"));
        guard.lost().await;
        assert!(
            (1_900..4_000).contains(&began.elapsed().as_millis()),
            "{:?}",
            began.elapsed()
        );
        let events = events.for_key("order:never-answered");
        let lost = events
            .wait_for(|event| event.field("outcome") == "not_renewed")
            .await;
        assert_eq!(lost.level, Level::WARN);
        // The `not_renewed` event includes the cause. The `renewal_failed` event is logged once,
        // not at each retry.
        assert_eq!(lost.field("error"), "LOADING Redis is loading");
        let is_failure = |event: &events::Event| event.field("outcome") == "renewal_failed";
        events.wait_for(is_failure).await;
        let mut failures = events.events();
        failures.retain(is_failure);
        assert_eq!(failures.len(), 1, "{failures:?}");
        assert_eq!(
            (failures[0].level, failures[0].field("error")),
            (Level::WARN, lost.field("error"))
        );
        assert_eq!(failures[0].field("leases"), "1");
        proxy.pass();
    }
}

/// A renewal that finds the key deleted or overwritten reports a loss and never recreates the key
/// (guarantees 2 and 4).
#[tokio::test]
async fn renewal_of_a_deleted_key_reports_a_loss() {
    if ran_in_separate_process().await {
        return;
    }
    let server = RedisServer::start().await;
    let locks = patient().connect(&server.url()).await.unwrap();
    let events = events::global();
    for foreign in [None, Some("someone else")] {
        let guard = renewed(&locks, "order:gone", 3_000).await;
        server.del("lock:order:gone").await;
        if let Some(foreign) = foreign {
            server.set_px("lock:order:gone", foreign, 60_000).await;
        }
        let token = guard.token().to_owned();
        let event = events
            .for_key("order:gone")
            .wait_for(|event| event.field("outcome") == "gone" && event.field("token") == token)
            .await;
        assert_eq!(event.level, Level::WARN);
        assert!(guard.is_lost());
        assert_eq!(server.get("lock:order:gone").await.as_deref(), foreign);
        assert_eq!(guard.release().await, ReleaseOutcome::NotHeld);
        assert_eq!(server.get("lock:order:gone").await.as_deref(), foreign);
        server.flush().await;
    }
}

/// Covers guarantee 3 (no orphaned locks) and guarantee 5 (bounded time and memory).
#[tokio::test]
async fn ten_thousand_dropped_guards_leave_no_key_or_renewal() {
    let _busy = one_at_a_time().await;
    let (server, proxy, locks) = patient_behind_a_proxy().await;
    let mut guards = Vec::new();
    for n in 0..10_000 {
        guards.push(renewed(&locks, &format!("order:{n}"), 60_000).await);
    }
    drop(guards);
    eventually("every key is gone", PATIENCE, async || {
        server.keys("*").await.is_empty()
    })
    .await;
    // A renewal that was left in the schedule would be sent once, and no later than that of a newer
    // lease with the same ttl. A short lease first outlasts the renewals that were in flight.
    for ttl_ms in [3_000, 60_000] {
        drop(proxy.take_commands());
        let newer = renewed(&locks, &format!("newer:{ttl_ms}"), ttl_ms).await;
        let is_renewed = async || {
            let mut commands = proxy.commands().into_iter();
            commands.any(|command| command.is_script_on(newer.key()))
        };
        eventually("the newer lease is renewed", TTL, is_renewed).await;
    }
    let commands = proxy.take_commands();
    let requests_with_ttl = |prefix: &str| {
        let texts = commands.iter().map(ToString::to_string);
        let has_ttl = |text: &String| text.contains(prefix) && text.contains(" 60000");
        texts.filter(has_ttl).count()
    };
    // The newer lease has its acquisition and a renewal.
    assert!(requests_with_ttl("lock:newer:") >= 2);
    assert_eq!(requests_with_ttl("lock:order:"), 0);
    // Drop more guards, this time while some of their renewals are in flight.
    for n in 0..60 {
        let guard = renewed(&locks, &format!("order:{n}"), 1_200).await;
        if n % 6 == 0 {
            proxy
                .wait_for_where(|command| command.is_script_on(guard.key()))
                .await;
        }
        drop(guard);
    }
    eventually("every key is gone", PATIENCE, async || {
        server.keys("*").await.is_empty()
    })
    .await;
    // Cleanup of in-flight renewals may still be running. A leaked lease would be renewed in every
    // 500 ms window.
    eventually("renewals stop", PATIENCE, async || {
        drop(proxy.take_commands());
        tokio::time::sleep(Duration::from_millis(500)).await;
        proxy.take_commands().is_empty()
    })
    .await;
}

/// One task renews all leases, in pipelines on one connection, and none expires (guarantee 1).
#[tokio::test]
async fn ten_thousand_live_leases_are_all_renewed() {
    // The ttl sets the required throughput: renewing all 10,000 leases once must take less than
    // half the ttl, in a debug build, through the proxy and on a busy machine.
    const TTL_MS: u64 = 30_000;
    let _busy = one_at_a_time().await;
    let (server, proxy, locks) = patient_behind_a_proxy().await;
    let mut guards = Vec::new();
    for n in 0..10_000 {
        guards.push(renewed(&locks, &format!("order:{n}"), TTL_MS).await);
    }
    // Sleep for longer than the ttl, so that every key would expire without renewal.
    tokio::time::sleep(Duration::from_millis(TTL_MS + 1_000)).await;
    assert_eq!(guards.iter().filter(|guard| guard.is_lost()).count(), 0);
    assert_eq!(server.keys("*").await.len(), 10_000);
    // On a busy machine, slow replies can briefly cause spare connections.
    let has_no_spare_connection = async || proxy.open() <= 2;
    eventually(
        "only this runtime and the background thread have a connection",
        PATIENCE,
        has_no_spare_connection,
    )
    .await;
    drop(guards);
    locks.shutdown(PATIENCE * 3).await.unwrap();
    assert_eq!(server.keys("*").await, Vec::<String>::new());
}

/// Covers guarantee 5 (bounded time and memory).
mod max_hold {

    use super::*;

    #[redis_lock(key = "report:<id>", ttl = "3s", renew, max_hold = "4s", manager = locks, lease = lock)]
    async fn hang(locks: &LockManager, id: u64) -> Result<(), LockError> {
        lock.lost().await;
        Ok(())
    }

    #[tokio::test]
    async fn lease_of_a_hung_body_is_not_renewed_after_max_hold() {
        if ran_in_separate_process().await {
            return;
        }
        let server = RedisServer::start().await;
        let locks = patient().connect(&server.url()).await.unwrap();
        let events = events::global();
        let began = Instant::now();
        let hung = tokio::spawn({
            let locks = locks.clone();
            async move { hang(&locks, 1).await }
        });
        let next = locks
            .lock("report:1", Duration::from_secs(30))
            .wait(Duration::from_secs(20));
        tokio::task::yield_now().await;
        let guard = hold(next).await;
        // The lock expires at most one ttl after `max_hold`, plus a margin for a busy machine.
        assert!(
            (3_990..12_000).contains(&began.elapsed().as_millis()),
            "{:?}",
            began.elapsed()
        );
        let event = events
            .for_key("report:1")
            .wait_for(|event| event.field("outcome") == "max_hold")
            .await;
        assert_eq!(event.level, Level::WARN);
        hung.await.unwrap().unwrap();
        assert_eq!(guard.release().await, ReleaseOutcome::Released);
    }

    #[tokio::test(start_paused = true)]
    async fn max_hold_stops_renewal_in_memory() {
        let (events, _installed) = Recorder::install();
        let locks = LockManager::in_memory();
        let (hung, next) = tokio::join!(hang(&locks, 1), async {
            tokio::task::yield_now().await;
            let began = tokio::time::Instant::now();
            let guard = locks
                .lock("report:1", Duration::from_secs(30))
                .wait(Duration::from_secs(10));
            (hold(guard).await, began.elapsed())
        });
        hung.unwrap();
        assert!((3_990..7_200).contains(&next.1.as_millis()), "{:?}", next.1);
        events
            .wait_for(|event| event.field("outcome") == "max_hold")
            .await;
    }
}

/// A renewal that is delayed until after the release must not recreate the key (guarantee 2).
#[tokio::test]
async fn late_renewal_does_not_recreate_a_released_key() {
    let (server, proxy, locks) = behind_a_proxy().await;
    let guard = renewed(&locks, "order:1", 3_000).await;
    proxy.next_where(is_script, Fault::HoldRequest);
    proxy.wait_for_where(is_script).await;
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
    proxy.release();
    proxy.requests(Flow::Pass);
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert_eq!(server.keys("*").await, Vec::<String>::new());
    let again = renewed(&locks, "order:1", 3_000).await;
    assert_eq!(again.release().await, ReleaseOutcome::Released);
}

/// Renewing some leases, or waiting for their replies, must not delay the renewal of other leases
/// (guarantee 1).
mod many_leases {
    use lock_runtime::OnDrop;

    use super::*;

    /// 300 bodies end while their renewals are in flight, and their keys are retained. That takes
    /// 300 more requests on a slow network, which must not delay another lease's renewal.
    #[tokio::test]
    async fn retaining_300_keys_does_not_starve_the_renewal_of_another_lease() {
        let _busy = one_at_a_time().await;
        let server = RedisServer::start().await;
        let proxy = Proxy::start(server.port());
        let locks = patient().connect(&proxy.url()).await.unwrap();
        let ttl = Duration::from_secs(12);
        let retention = Duration::from_secs(12);
        let mut retained = Vec::new();
        for n in 0..300 {
            let lock = locks
                .lock(Key::verbatim(format!("held:{n}")), ttl)
                .renew()
                .hold_at_least(retention);
            retained.push(hold(lock).await);
        }
        let other = renewed(&locks, "other", 3_000).await;
        proxy.replies(Flow::Delay(Duration::from_millis(60)));
        drop(proxy.take_commands());
        proxy
            .wait_for_where(|command| command.words().iter().any(|word| word == "lock:held:299"))
            .await;
        drop(retained);
        let lost = tokio::time::timeout(Duration::from_secs(6), other.lost()).await;
        assert!(lost.is_err(), "the lease was lost");
        proxy.pass();
        drop(other);
        locks.shutdown(PATIENCE).await.unwrap();
        // Each key was extended by its renewal, and then reset to the requested retention.
        for n in 0..300 {
            let left = server.pttl(&format!("lock:held:{n}")).await;
            assert!(left < 8_000, "held:{n} has {left} ms");
        }
    }

    /// The renewal timeout of a long lease does not depend on the shortest ttl in the process.
    #[tokio::test]
    async fn short_leases_do_not_shorten_the_renewal_timeout_of_a_long_lease() {
        let _busy = one_at_a_time().await;
        let server = RedisServer::start().await;
        let proxy = Proxy::start(server.port());
        let locks = patient().connect(&proxy.url()).await.unwrap();
        let long = renewed(&locks, "long", 3_000).await;
        proxy.replies(Flow::Delay(Duration::from_millis(60)));
        // Keep acquiring leases whose ttl is too short for this network.
        let mut short = tokio::task::JoinSet::new();
        for task in 0..8 {
            let locks = locks.clone();
            short.spawn(async move {
                for n in 0..u64::MAX {
                    let lock = locks
                        .lock(
                            Key::verbatim(format!("short:{task}:{n}")),
                            Duration::from_millis(150),
                        )
                        .renew();
                    if let Ok(guard) = lock.acquire(OnDrop::Release).await {
                        tokio::time::sleep(Duration::from_millis(80)).await;
                        drop(guard);
                    }
                }
            });
        }
        let lost = tokio::time::timeout(Duration::from_secs(7), long.lost()).await;
        short.abort_all();
        assert!(lost.is_err(), "the lease was lost");
        assert_eq!(server.get("lock:long").await.as_deref(), Some(long.token()));
    }

    /// A short lease is renewed even while a batch of long leases is waiting for its reply.
    ///
    /// The proxy keeps the batch in flight, so the batch can be small. With thousands of leases,
    /// the result would depend on the speed of the machine.
    #[tokio::test]
    async fn renewal_of_a_short_lease_does_not_wait_behind_long_leases() {
        let server = RedisServer::start().await;
        server.load_scripts().await;
        let proxy = Proxy::start(server.port());
        let locks = patient()
            .response_timeout(PATIENCE * 3)
            .connect(&proxy.url())
            .await
            .unwrap();
        let mut guards = Vec::new();
        for n in 0..10 {
            guards.push(renewed(&locks, &format!("long:{n}"), 60_000).await);
        }

        // Holding back one reply keeps the last batch of long leases in flight.
        let renews_last_lease = |command: &Command| command.is_script_on("lock:long:9");
        proxy.next_where(renews_last_lease, Fault::HoldReply);
        eventually("the long leases are due", TTL, async || {
            proxy.commands().iter().any(renews_last_lease)
        })
        .await;
        let held = proxy.wait_for_where(renews_last_lease).await;

        // This lease starts only now, so it cannot be part of that batch.
        let short = renewed(&locks, "short", 15_000).await;
        let renews_short = |command: &Command| command.is_script_on("lock:short");
        eventually("the short lease is renewed", TTL, async || {
            assert!(!short.is_lost(), "the short lease was lost");
            proxy.commands().iter().any(renews_short)
        })
        .await;
        assert_eq!(
            proxy.wait_for_where(renews_short).await.connection,
            held.connection,
            "the renewal waited for a new connection"
        );
        let old_deadline = Instant::now() + short.remaining();
        proxy.pass();

        eventually("the short lease is extended", PATIENCE, async || {
            assert!(!short.is_lost(), "the short lease was lost");
            Instant::now() + short.remaining() > old_deadline + Duration::from_secs(1)
        })
        .await;
        assert_eq!(
            guards.iter().filter(|guard| guard.is_lost()).count(),
            0,
            "long leases were lost"
        );
    }
}

/// Covers guarantee 5 (bounded time and memory).
mod very_short_ttl {
    use lock_runtime::OnDrop;

    use super::*;

    /// Even with a ttl of 10 to 30 ms, the manager sends only about three renewals per ttl. A busy
    /// machine may send fewer.
    #[tokio::test]
    async fn short_ttl_costs_a_bounded_number_of_renewals() {
        let (_server, proxy, locks) = behind_a_proxy().await;
        for ttl in [10, 15, 30] {
            let mut guard = None;
            // Retry the acquisition, because on a busy machine a grant may arrive after its lease
            // has expired.
            eventually(
                "the lock is granted before its deadline",
                PATIENCE,
                async || {
                    let ttl = Duration::from_millis(ttl);
                    guard = locks
                        .lock("order:1", ttl)
                        .renew()
                        .acquire(OnDrop::Release)
                        .await
                        .ok();
                    guard.is_some()
                },
            )
            .await;
            drop(proxy.take_commands());
            let began = Instant::now();
            tokio::time::sleep(Duration::from_millis(500)).await;
            let held = began.elapsed();
            let sent = proxy
                .take_commands()
                .iter()
                .filter(|c| c.is_script_on("lock:order:1"))
                .count();
            let leases = usize::try_from(held.as_millis()).unwrap() / usize::try_from(ttl).unwrap();
            assert!(
                sent <= leases * 4 + 10,
                "{sent} renewals in {held:?} of a ttl of {ttl} ms"
            );
            drop(guard);
        }
    }
}

/// All renewals of a manager share one connection. If it dies while a long lease is being renewed,
/// short leases must not wait for that renewal's timeout (guarantee 1).
mod dead_connection {

    use super::*;

    #[tokio::test]
    async fn short_lease_survives_while_the_renewal_of_a_long_lease_stalls() {
        let server = RedisServer::start().await;
        let proxy = Proxy::start(server.port());
        let builder = LockManager::builder()
            .connect_timeout(PATIENCE)
            .response_timeout(TTL);
        let locks = builder.connect(&proxy.url()).await.unwrap();
        let long = hold(locks.lock("long", Duration::from_secs(9)).renew()).await;
        let short = hold(locks.lock("short", Duration::from_secs(3)).renew()).await;
        // Existing connections stop delivering replies when the long lease is first renewed.
        proxy.next_where(
            |command| command.is_script_on("lock:long"),
            Fault::SwallowReply,
        );
        let dead_connection = proxy
            .wait_for_where(|command| command.is_script_on("lock:long"))
            .await
            .connection;
        proxy.black_hole_existing();
        proxy
            .wait_for_where(|command| {
                command.connection > dead_connection && command.is_script_on("lock:short")
            })
            .await;
        eventually("the lease is renewed", PATIENCE, async || {
            short.remaining() > Duration::from_millis(2_100)
        })
        .await;
        proxy
            .wait_for_where(|command| {
                command.connection > dead_connection && command.is_script_on("lock:long")
            })
            .await;
        assert!(!long.is_lost());
    }
}

/// After `extend`, the lock blocks other callers for the whole extended ttl (guarantee 1).
#[tokio::test(start_paused = true)]
async fn extended_in_memory_lock_outlives_its_original_ttl() {
    let locks = LockManager::in_memory();
    let guard = hold(locks.lock("order:1", Duration::from_secs(1))).await;
    guard.extend(Duration::from_secs(10)).await.unwrap();
    tokio::time::advance(Duration::from_secs(5)).await;
    assert!(
        locks
            .lock("order:1", Duration::from_secs(1))
            .acquire(OnDrop::Release)
            .await
            .unwrap_err()
            .is_busy()
    );
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
}
