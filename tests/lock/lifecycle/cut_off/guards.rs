//! What becomes of the key of a guard that is dropped without `release`.

use std::panic::AssertUnwindSafe;

use lock_runtime::{LockErrorKind, LockManager, OnDrop};
use tests::locks::backends;
use tokio::time::sleep;

use super::*;

#[tokio::test]
async fn argument_decides_after_the_end_of_the_scope_an_error_and_a_panic() {
    for (on_drop, stays) in [(OnDrop::Hold, true), (OnDrop::Release, false)] {
        for backend in backends().await {
            let locks = &backend.locks;
            let endings = ["scope", "error", "panic"];
            for ending in endings {
                let work = AssertUnwindSafe(async {
                    let _guard = locks.lock(ending, TTL).acquire(on_drop).await.unwrap();
                    assert_ne!(ending, "panic", "the work has a bug");
                    (ending != "error").then_some(())?;
                    Some(())
                });
                work.catch_unwind().await.ok();
            }
            if backend.server.is_some() {
                locks.shutdown(PATIENCE).await.unwrap();
            }
            for ending in endings {
                let found = backend.other_process.inspect(ending).await.unwrap();
                assert_eq!(found.is_some(), stays, "{on_drop:?}, {ending}");
            }
        }
    }
}

/// That includes a body with `on_cancel = release`, which frees the guards with `OnDrop::Release`.
#[test]
fn guard_with_hold_is_kept_wherever_it_is_cancelled() {
    let write = async |app: App| {
        let _guard = app.locks.lock("guard", TTL).acquire(OnDrop::Hold).await?;
        app.write().await
    };
    assert_kept_in_each_owner(&["guard"], write);
    for setting in settings() {
        cut_off(setting, |app| write(app.clone()).boxed()).assert_kept(&["guard"]);
        let inside = |app: &App| with_release(write(app.clone()).boxed()).boxed();
        cut_off(setting, |app| scope(&app.locks, inside(app))).assert_kept(&["guard"]);
    }
}

#[tokio::test(start_paused = true)]
async fn renewal_of_a_dropped_guard_with_hold_stops() {
    let locks = LockManager::in_memory();
    let lock = || locks.lock("guard", TTL);
    let guard = lock().renew().acquire(OnDrop::Hold).await.unwrap();
    sleep(2 * TTL).await;
    drop(guard);
    let early = lock().wait(TTL / 2).acquire(OnDrop::Release).await;
    assert!(early.unwrap_err().is_busy());
    assert!(lock().wait(TTL).acquire(OnDrop::Release).await.is_ok());
}

#[tokio::test]
async fn guard_with_hold_is_released_even_if_its_release_is_dropped() {
    for backend in backends().await {
        let lock = || backend.locks.lock("guard", TTL).wait(PATIENCE);
        for polls in 0..3 {
            let guard = lock().acquire(OnDrop::Hold).await.unwrap();
            let _ = tests::poll::drop_after(guard.release(), polls).await;
        }
        assert!(lock().acquire(OnDrop::Release).await.is_ok());
    }
}

#[tokio::test]
async fn detached_guard_with_hold_is_not_reported() {
    let (recorder, _installed) = tests::events::Recorder::install();
    let locks = LockManager::in_memory();
    let guard = locks.lock("guard", TTL).acquire(OnDrop::Hold).await;
    let token = guard.unwrap().detach();
    assert!(locks.remove("guard", &token).await.unwrap());
    let events = recorder.events();
    assert!(events.iter().all(|it| it.level != tracing::Level::WARN));
}

#[tokio::test]
async fn hold_cannot_be_combined_with_release_on_cancel() {
    let locks = LockManager::in_memory();
    let lock = || locks.lock("guard", TTL).release_on_cancel();
    let error = lock().acquire(OnDrop::Hold).await.unwrap_err();
    assert_eq!(error.kind(), LockErrorKind::InvalidOption);
    for name in ["`OnDrop::Hold`", "`release_on_cancel()`"] {
        assert!(error.to_string().contains(name), "{error}");
    }
    assert!(lock().acquire(OnDrop::Release).await.is_ok());
}
