//! The locks that dropped work leaves in Redis.

use std::panic::{AssertUnwindSafe, catch_unwind};

use lock_runtime::OnDrop;

use super::*;

#[test]
fn attribute_guard_and_run_are_kept() {
    let kept = ["attribute", "guard", "hold", "run", "run_with_lease"];
    assert_kept_in_each_owner(&kept, async |app| {
        let _guard = app.guard("guard").await?;
        let run = app.locks.lock("run", TTL);
        let run_with_lease = app.locks.lock("run_with_lease", TTL);
        let write = async move {
            run_with_lease
                .run_with_lease(async |_| app.write().await)
                .await?
        };
        attribute(with_hold(run.run(write).boxed()).boxed()).await
    });
}

const KEYS_OF_EVERY_MODE: [&str; 6] = ["a", "b", "fenced", "permit", "renewed", "shared"];

fn locks_of_every_mode(app: &App) -> [lock_runtime::LockRequest; 5] {
    let lock = |key| app.locks.lock(key, TTL);
    [
        app.locks.lock_all(["a", "b"], TTL),
        lock("fenced").fenced(),
        lock("permit").permits(2),
        lock("renewed").renew(),
        lock("shared").shared(),
    ]
}

#[test]
fn every_mode_is_kept() {
    assert_kept_in_each_owner(&KEYS_OF_EVERY_MODE, async |app| {
        let mut guards = Vec::new();
        for lock in locks_of_every_mode(&app) {
            guards.push(lock.acquire(OnDrop::Release).await?);
        }
        app.write().await
    });
    for setting in settings() {
        let exited = cut_off(setting, |app| {
            let app_in_work = app.clone();
            let write = async move { app_in_work.write().await }.boxed();
            let locks = locks_of_every_mode(app).into_iter();
            locks.fold(write, |work, lock| lock.run(work).boxed())
        });
        exited.assert_kept(&KEYS_OF_EVERY_MODE);
    }
}

#[test]
fn renewal_stops() {
    for (owner, setting) in owners_and_settings() {
        let exited = cut_off(setting, |app| {
            let lock = app.locks.lock("renewed", Duration::from_millis(300));
            let app_in_work = app.clone();
            let write = async move { app_in_work.write().await };
            // On a busy machine, the reply to the first attempt can take longer than the ttl.
            owner.around(app, lock.renew().wait(PATIENCE).run(write).boxed())
        });
        exited.check(async |server, _| {
            let has_expired = async || !server.exists("lock:renewed").await;
            eventually("the key expires", PATIENCE, has_expired).await;
        });
    }
}

#[test]
fn locks_are_kept_on_every_manager_after_a_shutdown() {
    for (owner, setting) in owners_and_settings() {
        let program = Program::new(setting);
        let app = &program.app;
        let work = attribute(app.write_under(&app.second, "second"));
        program.call(owner.around(app, work.boxed()));
        program.shut_down();
        let kept = owner.and_own_key(&["attribute", "second"]);
        program.exit().assert_kept(&kept);
    }
}

/// No manager is in scope, as in a program that passes each one with the option `manager`.
#[test]
fn body_keeps_its_guards_without_a_manager_in_scope() {
    for setting in settings() {
        let exited = cut_off(setting, |app| {
            let inner = unlocked_body(app.write_under(&app.second, "second"));
            locked_body(app.locks.clone(), inner.boxed()).boxed()
        });
        exited.assert_kept(&["body", "second"]);
    }
}

#[test]
fn outer_guard_is_kept_after_an_inner_owner_was_dropped() {
    for (inner, setting) in owners_and_settings() {
        println!("{inner:?}");
        let exited = cut_off(setting, |app| {
            let work = inner.around(app, app.write_under(&app.locks, "inner"));
            let lock = app.locks.lock("outer", TTL);
            let work = async move {
                let _guard = lock.acquire(OnDrop::Release).await?;
                work.await
            };
            scope(&app.locks, attribute(work.boxed()).boxed())
        });
        exited.assert_kept(&inner.and_own_key(&["attribute", "inner", "outer"]));
    }
}

#[test]
fn give_up_after_keeps_the_locks() {
    for setting in settings() {
        let program = Program::new(setting);
        let app = program.app.clone();
        let layer = app.locks.layer().finish_on_cancel();
        let work = async move {
            let _guard = app.guard("guard").await?;
            attribute(app.write_under(&app.second, "second")).await
        };
        let request = layer.give_up_after(Duration::ZERO).protect(work);
        program.leave(program.spawn(request.boxed()));
        let shutdown = program.app.locks.shutdown(PATIENCE);
        program.block_on(shutdown).unwrap();
        program
            .exit()
            .assert_kept(&["attribute", "guard", "second"]);
    }
}

/// Only a body's own panic shows that it has no write in flight.
#[test]
fn call_is_kept_if_its_sibling_panics() {
    for setting in settings() {
        let program = Program::new(setting);
        let app = &program.app;
        let (fail, failed) = tokio::sync::oneshot::channel::<()>();
        let write = attribute(app.write_under(&app.locks, "guard"));
        let sibling = failed.map(|_| -> Outcome { panic!("the sibling has a bug") });
        let work = async { tokio::try_join!(write, sibling).map(drop) };
        let task = program.spawn(scope(&app.locks, work.boxed()));
        drop(fail);
        assert!(program.block_on(task).unwrap_err().is_panic());
        program.exit().assert_kept(&["attribute", "guard"]);
    }
}

#[test]
fn spawned_part_of_a_request_keeps_its_locks() {
    for setting in settings() {
        let exited = cut_off(setting, |app| {
            let app = app.clone();
            protect(
                &app.locks.clone(),
                Box::pin(async move {
                    let _guard = app.guard("outer").await?;
                    tokio::spawn(protect(&app.locks, app.write_under(&app.locks, "spawned")));
                    std::future::pending().await
                }),
            )
        });
        exited.assert_kept(&["outer", "spawned"]);
    }
}

/// `main` unwraps the error of `shutdown`. That is not a panic of the work.
#[test]
fn locks_are_kept_if_main_panics() {
    for (owner, setting) in owners_and_settings() {
        let program = Program::new(setting);
        let app = &program.app;
        program.call(owner.around(app, app.write_under(&app.locks, "guard")));
        program.shut_down();
        let exited = program.exit_with(|runtime| {
            let main = AssertUnwindSafe(move || {
                let _runtime = runtime;
                panic!("the shutdown has timed out");
            });
            catch_unwind(main).unwrap_err();
        });
        exited.assert_kept(&owner.and_own_key(&["guard"]));
    }
}

#[redis_lock(key = "order", ttl = TTL, hold_after_ok = retention)]
async fn run_once(retention: Duration) -> Outcome {
    Ok(())
}

#[redis_lock(key = "order", ttl = TTL)]
async fn write_after_nested_success(app: App, retention: Duration) -> Outcome {
    run_once(retention).await?;
    app.write().await
}

#[test]
fn retention_that_outlasts_the_lease_is_applied() {
    for (owner, setting) in owners_and_settings() {
        let exited = cut_off(setting, |app| {
            let work = write_after_nested_success(app.clone(), 3 * TTL);
            owner.around(app, work.boxed())
        });
        exited.check(async |server, next| {
            let left = Duration::from_millis(server.pttl("lock:order").await.try_into().unwrap());
            assert!(left > 2 * TTL, "{owner:?}, {setting:?}: {left:?}");
            assert!(next.scope(run_once(TTL)).await.unwrap_err().is_done());
        });
    }
}

/// Applying it would end the lease early, so the nested call's success is not recorded.
#[test]
fn retention_that_ends_before_the_lease_is_not_applied() {
    assert_kept_in_each_owner(&["job", "order"], |app| {
        let job = app.locks.lock("job", TTL).hold_at_least(TTL / 4);
        job.run(write_after_nested_success(app, TTL / 4))
    });
}
