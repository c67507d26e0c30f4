//! The locks that dropped work still releases.

use std::sync::Arc;

use futures_util::future::select;
use lock_runtime::OnDrop;
use tests::managers::patient;
use tests::proxy::{Command, Fault};
use tokio::sync::Notify;

use super::*;

#[test]
fn lock_with_on_cancel_release_is_released() {
    assert_kept_in_each_owner(&["kept"], async |app| {
        let lock = |key| app.locks.lock(key, TTL).release_on_cancel();
        let _guard = lock("guard").acquire(OnDrop::Release).await?;
        let write = app.write_under(&app.locks, "kept");
        with_release(lock("run").run(write).boxed()).await
    });
}

/// If both calls are dropped, the option of the outer one applies.
#[test]
fn outermost_call_decides_for_a_reentered_lock() {
    assert_kept_in_each_owner(&["kept"], async |app| {
        let lock = |key| app.locks.lock(key, TTL);
        let kept = lock("kept").run(lock("kept").release_on_cancel().run(app.write()));
        let released = lock("released").release_on_cancel();
        released.run(lock("released").run(kept)).await
    });
}

/// The first release never reaches Redis, so the key remains unless it is sent again.
#[test]
fn release_that_has_begun_is_completed() {
    assert_kept_in_each_owner(&[], async |app| {
        let guard = app.guard("done").await?;
        let is_release = |command: &Command| command.is_script_on("lock:done");
        app.proxy.next_where(is_release, Fault::SwallowRequest);
        tokio::select! {
            outcome = guard.release() => panic!("the release has a reply: {outcome:?}"),
            outcome = app.proxy.wait_for_where(is_release).then(|_| app.write()) => outcome,
        }
    });
}

#[test]
fn waiting_call_leaves_the_queue() {
    const QUEUE: &str = "queue:{lock:busy}";
    for (owner, setting) in owners_and_settings() {
        let exited = cut_off(setting, |app| {
            let app_in_work = app.clone();
            let work = async move {
                let app = app_in_work;
                let other_process = patient().connect(&app.server.url()).await?;
                drop(
                    other_process
                        .lock("busy", TTL)
                        .acquire(OnDrop::Release)
                        .await?
                        .detach(),
                );
                let waiter = app
                    .second
                    .lock("busy", TTL)
                    .wait(TTL)
                    .acquire(OnDrop::Release);
                let is_queued = async {
                    while !app.server.exists(QUEUE).await {}
                    app.write().await
                };
                tokio::select! {
                    result = waiter => panic!("the wait has ended: {result:?}"),
                    outcome = is_queued => outcome,
                }
            };
            owner.around(app, work.boxed())
        });
        exited.check(async |server, _| {
            assert!(!server.exists(QUEUE).await, "{owner:?}, {setting:?}");
        });
        exited.assert_kept(&owner.and_own_key(&["busy"]));
    }
}

#[test]
fn guard_outside_any_locked_work_is_released() {
    for setting in settings() {
        cut_off(setting, |app| app.write_under(&app.locks, "guard")).assert_kept(&[]);
    }
}

#[test]
fn guard_inside_a_body_with_on_cancel_release_is_released() {
    for setting in settings() {
        let exited = cut_off(setting, |app| {
            let work = with_release(app.write_under(&app.locks, "guard"));
            scope(&app.locks, work.boxed())
        });
        exited.assert_kept(&[]);
    }
}

#[test]
fn guard_of_the_caller_is_released() {
    for (owner, setting) in owners_and_settings() {
        let exited = cut_off(setting, |app| {
            let work = owner.around(app, app.write_under(&app.locks, "kept"));
            let lock = app.locks.lock("caller", TTL);
            Box::pin(async move {
                let _guard = lock.acquire(OnDrop::Release).await?;
                work.await
            })
        });
        exited.assert_kept(&owner.and_own_key(&["kept"]));
    }
}

/// The first release never reaches Redis, so the key remains unless it is sent again.
#[test]
fn call_whose_body_has_ended_is_released() {
    assert_kept_in_each_owner(&[], async |app| {
        let is_release = |command: &Command| command.is_script_on("lock:done");
        let call = app.locks.lock("done", TTL).run(async {
            app.proxy.next_where(is_release, Fault::SwallowRequest);
            Outcome::Ok(())
        });
        tokio::select! {
            outcome = call => panic!("the release has a reply: {outcome:?}"),
            outcome = app.proxy.wait_for_where(is_release).then(|_| app.write()) => outcome,
        }
    });
}

/// The request has acquired no lock that protects it.
#[test]
fn unprotected_request_releases_a_guard_that_it_was_given() {
    for setting in settings() {
        let program = Program::new(setting);
        let app = program.app.clone();
        let guard = program.block_on(app.guard("given")).unwrap();
        let write = async move {
            let _guard = guard;
            app.write().await
        };
        let work = with_release(write.boxed()).boxed();
        program.call(protect(&program.app.locks, work));
        program.shut_down();
        program.exit().assert_kept(&[]);
    }
}

#[test]
fn own_panic_releases_the_locks() {
    for (owner, setting) in owners_and_settings() {
        let program = Program::new(setting);
        let app = program.app.clone();
        let fail = Arc::new(Notify::new());
        let failed = Arc::clone(&fail).notified_owned();
        let work = attribute(Box::pin(async move {
            let _guard = app.guard("guard").await?;
            tokio::select! {
                outcome = app.write() => outcome,
                () = failed => panic!("the work has a bug"),
            }
        }));
        let work = owner.around(&program.app, work.boxed());
        match owner {
            Owner::Request | Owner::Body | Owner::UnlockedBody => program.call(work),
            Owner::Function | Owner::HoldingFunction | Owner::Run => drop(program.spawn(work)),
        }
        fail.notify_one();
        let shutdown = program.app.locks.shutdown(PATIENCE);
        program.block_on(shutdown).unwrap();
        program.exit().assert_kept(&[]);
    }
}

/// Unlike an async block, `select` still owns its other future after a panic.
#[test]
fn panic_releases_a_guard_that_the_request_or_body_still_owns() {
    for (owner, setting) in settings().flat_map(|it| Owner::FINISHING.map(|owner| (owner, it))) {
        let program = Program::new(setting);
        let app = &program.app;
        let fail = Arc::new(Notify::new());
        let failed = Arc::clone(&fail).notified_owned();
        let panics = failed.map(|()| panic!("the work has a bug")).boxed();
        let work = select(app.write_under(&app.locks, "guard"), panics);
        let work = work.map(|first| first.factor_first().0).boxed();
        program.call(match owner {
            Owner::Request => protect(&app.locks, work),
            _ => owner.around(app, work),
        });
        fail.notify_one();
        program.block_on(app.locks.shutdown(PATIENCE)).unwrap();
        program.exit().assert_kept(&[]);
    }
}

struct PanicsOnDrop;

impl Drop for PanicsOnDrop {
    fn drop(&mut self) {
        panic!("the destructor has a bug");
    }
}

/// The runtime drops its tasks in no fixed order, so several surround the work that is cut off.
#[test]
fn guards_that_the_same_thread_drops_afterwards_are_released() {
    for panics in [false, true] {
        for (owner, setting) in owners_and_settings() {
            let program = Program::new(setting);
            let app = program.app.clone();
            let spawn_other_tasks = |numbers: std::ops::Range<u32>| {
                for number in numbers {
                    program.spawn(app.write_under(&app.locks, &format!("task:{number}")));
                }
            };
            let app_in_work = app.clone();
            let work = async move {
                let _outer = app_in_work.guard("outer").await?;
                let _value = panics.then(|| PanicsOnDrop);
                let _inner = app_in_work.guard("inner").await?;
                app_in_work.write().await
            };
            spawn_other_tasks(0..8);
            program.call(owner.around(&app, work.boxed()));
            spawn_other_tasks(8..16);
            let in_main = program.block_on(app.guard("main")).unwrap();
            program.shut_down();
            let exited = program.exit_with(|runtime| {
                drop(runtime);
                drop(in_main);
            });
            exited.assert_kept(&owner.and_own_key(&["inner", "outer"]));
        }
    }
}

/// One thread runs every task, so the one that has given up also drops the later guard.
#[test]
fn guard_that_the_same_thread_drops_after_give_up_after_is_released() {
    for (panics, setting) in settings().flat_map(|it| [(false, it), (true, it)]) {
        let program = Program::new(setting);
        let app = program.app.clone();
        let later = program.spawn(app.write_under(&app.locks, "later"));
        let protection = app.second.layer().finish_on_cancel();
        let write = app.write_under(&app.second, "kept");
        let work = async move {
            let _value = panics.then(|| PanicsOnDrop);
            write.await
        };
        let request = protection.give_up_after(Duration::ZERO).protect(work);
        program.leave(program.spawn(request.boxed()));
        program.block_on(app.second.shutdown(PATIENCE)).unwrap();
        program.leave(later);
        program.exit().assert_kept(&["kept"]);
    }
}
