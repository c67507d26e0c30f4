//! The events that explain why a call was refused, or why its work is missing.

use std::time::Duration;

use lock_runtime::{LockError, LockManager, OnDrop, redis_lock};
use tests::PATIENCE;
use tests::events::Recorder;
use tests::managers::{both, patient};
use tokio::time::{sleep, timeout};

const TTL: Duration = Duration::from_secs(30);

#[tokio::test]
async fn busy_event_names_the_held_key_of_a_cart_and_its_holder() {
    let (server, [redis, memory]) = both().await;
    let other_process = patient().connect(&server.url()).await.unwrap();
    for (holder, caller) in [
        (&redis, &redis),
        (&other_process, &redis),
        (&memory, &memory),
    ] {
        for key in ["a", "b", "c"] {
            let (events, _installed) = Recorder::install();
            let held = holder.lock(key, TTL).acquire(OnDrop::Release).await;
            let held = held.unwrap();
            let cart = caller.lock_all(["a", "b", "c"], TTL);
            cart.acquire(OnDrop::Release).await.unwrap_err();
            let busy = events.wait_for(|it| it.field("outcome") == "busy").await;
            assert_eq!(busy.field("key"), held.key());
            assert_eq!(busy.field("holder"), held.token());
            held.release().await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn error_of_a_moved_body_is_logged_without_its_text() {
    #[redis_lock(key = "order:<id>", ttl = "30s", on_cancel = finish, manager = locks)]
    async fn pay(locks: LockManager, id: u64) -> anyhow::Result<impl Send> {
        sleep(Duration::from_secs(2)).await;
        anyhow::ensure!(id == 1, "card 4242 was declined");
        Ok(id)
    }
    #[redis_lock(key = "order:<id>", ttl = "30s", on_cancel = finish, or_else = drop::<LockError>, manager = locks)]
    async fn notify(locks: LockManager, id: u64) {
        sleep(Duration::from_secs(2)).await;
    }
    let (events, _installed) = Recorder::install();
    let locks = LockManager::in_memory();
    let limit = Duration::from_secs(1);
    // A caller that stays receives the error itself.
    assert!(pay(locks.clone(), 0).await.is_err());
    for id in [1, 2] {
        assert!(timeout(limit, pay(locks.clone(), id)).await.is_err());
    }
    timeout(limit, notify(locks.clone(), 3)).await.unwrap_err();
    locks.shutdown(PATIENCE).await.unwrap();

    let mut warnings = events.events();
    warnings.retain(|event| event.level == tracing::Level::WARN);
    let [warning] = &warnings[..] else {
        panic!("{warnings:?}")
    };
    assert_eq!(warning.field("outcome"), "body_failed");
    assert_eq!(warning.field("key"), "lock:order:2");
    assert!(!format!("{warning:?}").contains("4242"));
}
