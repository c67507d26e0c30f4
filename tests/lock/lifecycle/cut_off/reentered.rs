//! Which call decides whether a re-entered lock is kept.

use std::future::pending;

use lock_runtime::{LockManager, OnDrop};
use tests::poll::poll_once;
use tokio::time::sleep;

use super::*;

#[test]
fn reentered_lock_is_kept() {
    assert_kept_in_each_owner(&["attribute"], async |app| {
        let write = async move { app.write().await };
        attribute(attribute(write.boxed()).boxed()).await
    });
}

/// The other task is dropped last, so it drops the guard.
#[test]
fn lock_is_kept_if_a_nested_call_has_moved_to_another_task() {
    for (owner, setting) in owners_and_settings() {
        let program = Program::new(setting);
        let app = program.app.clone();
        let (hand_over, other_task) = std::sync::mpsc::channel();
        let work = attribute(Box::pin(async move {
            let mut nested = attribute(std::future::pending().boxed()).boxed();
            assert!(poll_once(nested.as_mut()).is_pending());
            hand_over.send(nested).unwrap();
            app.write().await
        }));
        program.call(owner.around(&program.app, work.boxed()));
        let exited = program.exit_with(|runtime| drop((runtime, other_task)));
        exited.assert_kept(&owner.and_own_key(&["attribute"]));
    }
}

/// Middleware outside the layer holds the lock, and would release it.
#[test]
fn lock_that_a_request_has_reentered_is_kept() {
    for setting in settings() {
        let exited = cut_off(setting, |app| {
            let app_in_work = app.clone();
            let handler = attribute(Box::pin(async move { app_in_work.write().await }));
            let request = protect(&app.locks, handler.boxed());
            scope(&app.locks, attribute(request).boxed())
        });
        exited.assert_kept(&["attribute"]);
    }
}

/// Polls `call` until its body waits, which a re-entered call does without a request.
fn start(call: impl Future<Output = Outcome> + Send + 'static) -> Work {
    let mut call = call.boxed();
    assert!(poll_once(call.as_mut()).is_pending());
    call
}

/// Its ttl is so short that it never has to extend its caller's lease.
#[redis_lock(key = "attribute", ttl = "1s")]
async fn step(work: Work) -> Outcome {
    work.await
}

/// Runs `work` to its end, and asserts that exactly `kept` remains.
fn assert_kept_after_return<F>(kept: &[&str], work: impl Fn(App) -> F)
where
    F: Future<Output = Outcome> + Send + 'static,
{
    for setting in settings() {
        let program = Program::new(setting);
        let work = scope(&program.app.locks, work(program.app.clone()).boxed());
        let task = program.block_on(async { tokio::spawn(work).await });
        task.unwrap().unwrap();
        program.exit().assert_kept(kept);
    }
}

/// Drops `work` once it writes.
async fn give_up_on(app: &App, work: impl Future<Output = Outcome>) {
    tokio::select! {
        outcome = work => panic!("the work ended before its write: {outcome:?}"),
        () = app.until_writing() => {}
    }
}

#[redis_lock(key = "attribute", ttl = "1s", on_cancel = release)]
async fn reading_step(work: Work) -> Outcome {
    work.await
}

#[test]
fn caller_that_continues_can_reenter_again_and_keeps_its_lock() {
    assert_kept_after_return(&["attribute", "guard", "other"], |app| {
        attribute(Box::pin(async move {
            give_up_on(
                &app,
                step(step(app.write_under(&app.locks, "guard")).boxed()),
            )
            .await;
            let app_in_work = app.clone();
            let write = step(Box::pin(async move { app_in_work.write().await }));
            give_up_on(&app, app.locks.lock("other", TTL).run(write)).await;
            step(Box::pin(async { Ok(()) })).await
        }))
    });
}

#[test]
fn caller_releases_its_lock_after_it_has_dropped_a_call_with_on_cancel_release() {
    assert_kept_after_return(&[], |app| {
        attribute(Box::pin(async move {
            give_up_on(&app, reading_step(app.write_under(&app.locks, "guard"))).await;
            step(Box::pin(async { Ok(()) })).await
        }))
    });
}

#[tokio::test(start_paused = true)]
async fn renewal_continues_until_the_caller_of_a_dropped_call_ends() {
    let locks = LockManager::in_memory();
    let next = || locks.lock("attribute", TTL).acquire(OnDrop::Release);
    let caller = locks.lock("attribute", TTL).renew().run(async {
        drop(start(step(pending().boxed())));
        sleep(3 * TTL).await;
        assert!(next().await.unwrap_err().is_busy());
        step(Box::pin(async { Ok(()) })).await
    });
    locks.scope(caller).await.unwrap();
    sleep(TTL / 2).await;
    assert!(next().await.unwrap_err().is_busy());
    sleep(TTL / 2).await;
    next().await.unwrap().release().await;
}

/// Otherwise a duplicate would get a retryable error, and its retry would repeat the work.
#[test]
fn success_is_recorded_although_its_retention_is_shorter_than_the_kept_lease() {
    for setting in settings() {
        let program = Program::new(setting);
        let app = &program.app;
        let once = |locks: &LockManager| locks.lock("attribute", TTL).hold_after_ok(TTL / 4);
        let caller = once(&app.locks).run(async {
            drop(start(step(pending().boxed())));
            Outcome::Ok(())
        });
        program.block_on(app.locks.scope(caller)).unwrap();
        program.exit().check(async |server, next| {
            let left =
                Duration::from_millis(server.pttl("lock:attribute").await.try_into().unwrap());
            assert!(left > TTL / 2, "{left:?}");
            let duplicate = once(&next).run(async { Outcome::Ok(()) }).await;
            assert!(duplicate.unwrap_err().is_done());
        });
    }
}

/// A nested call outlives the outermost one, which is still waiting to release the lock.
#[test]
fn call_that_has_outlived_its_callers_keeps_the_lock() {
    for (releases, kept) in [(false, &["attribute"][..]), (true, &[])] {
        assert_kept_after_return(kept, move |app| async move {
            let (hand_over, other_task) = tokio::sync::oneshot::channel();
            let body = async {
                hand_over.send(start(step(pending().boxed()))).ok();
                Outcome::Ok(())
            };
            let mut lock = app.locks.lock("attribute", TTL);
            if releases {
                lock = lock.release_on_cancel();
            }
            tokio::join!(lock.run(body), async { drop(other_task.await) }).0
        });
    }
}

/// The outermost call has returned, but the middle one is still running.
#[test]
fn middle_call_that_returns_keeps_the_lock_of_a_call_that_it_has_dropped() {
    assert_kept_after_return(&["attribute"], async |app| {
        let (hand_over, other_task) = tokio::sync::oneshot::channel::<Work>();
        let (resume, resumed) = tokio::sync::oneshot::channel::<()>();
        let middle = step(Box::pin(async {
            let _inner = start(step(pending().boxed()));
            resumed.await.ok();
            Ok(())
        }));
        let body = async {
            hand_over.send(start(middle)).ok();
            Outcome::Ok(())
        };
        let finish_middle = async {
            let middle = other_task.await.unwrap();
            drop(resume);
            middle.await
        };
        tokio::try_join!(app.locks.lock("attribute", TTL).run(body), finish_middle).map(drop)
    });
}

/// The middle call has returned, and so has the outermost one, which does not wait for its release.
#[test]
fn call_whose_callers_have_all_returned_keeps_the_lock() {
    #[redis_lock(key = "attribute", ttl = TTL, release = background)]
    async fn outermost(work: Work) -> Outcome {
        work.await
    }
    assert_kept_after_return(&["attribute"], async |_| {
        let (hand_over, other_task) = tokio::sync::oneshot::channel();
        let middle = step(Box::pin(async {
            hand_over.send(start(step(pending().boxed()))).ok();
            Ok(())
        }));
        outermost(middle.boxed()).await?;
        drop(other_task.await.unwrap());
        Ok(())
    });
}
