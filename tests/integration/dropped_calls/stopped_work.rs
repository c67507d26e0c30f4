//! Work that is stopped during a write although its outermost call is not dropped.

use lock_runtime::LockErrorKind;

use super::*;

#[derive(Clone, Copy, Debug)]
enum OnCancel {
    Default,
    Hold,
    Finish,
    /// The negative control.
    Release,
}

const CASES: [(OnCancel, u64); 4] = [
    (OnCancel::Default, 2),
    (OnCancel::Hold, 2),
    (OnCancel::Finish, 2),
    (OnCancel::Release, 1),
];

type Work = BoxFuture<'static, Outcome>;

impl Service<OnCancel> {
    /// Runs `work` under a lock on `keys` that has `on_lost = cancel`.
    fn locked(&self, keys: &'static [&'static str], work: Work) -> Work {
        macro_rules! call {
            ($($option:tt)*) => {{
                #[redis_lock(key = "<key>", for key in keys, ttl = TTL, manager = locks, on_lost = cancel, $($option)*)]
                async fn locked(locks: LockManager, keys: &'static [&'static str], work: Work) -> Outcome {
                    work.await
                }
                locked(self.locks.clone(), keys, work).boxed()
            }};
        }
        match self.api {
            OnCancel::Default => call!(),
            OnCancel::Hold => call!(on_cancel = hold),
            OnCancel::Finish => call!(on_cancel = finish),
            OnCancel::Release => call!(on_cancel = release),
        }
    }

    fn write(&self) -> Work {
        let counter = Arc::clone(&self.counter);
        Box::pin(async move { counter.increment_slowly().await })
    }

    /// Deletes the key `job` during the write of `call`.
    fn lose_job(&self, call: Work) {
        let (call, server) = (self.start(call), Arc::clone(&self.server));
        self.run(async move {
            server.call::<()>(&["DEL", "lock:job"]).await;
            let outcome = timeout(PATIENCE, call).await.unwrap();
            assert_eq!(outcome.unwrap_err().kind(), LockErrorKind::Lost);
        });
    }
}

#[test]
fn lost_lease_stops_a_body_that_holds_a_guard() {
    assert_updates(&CASES, |service| {
        let (lock, write) = (service.locks.lock("stock", TTL), service.write());
        let work = async move {
            let _guard = lock.acquire(OnDrop::Release).await?;
            write.await
        };
        service.lose_job(service.locked(&["job"], work.boxed()));
    });
}

#[test]
fn lost_lease_stops_a_body_that_has_another_key() {
    assert_updates(&CASES, |service| {
        service.lose_job(service.locked(&["job", "stock"], service.write()));
    });
}

#[test]
fn lost_lease_stops_a_reentered_body_and_its_caller_returns() {
    assert_updates(&CASES, |service| {
        let nested = service.locked(&["job", "stock"], service.write());
        let caller = service.locks.lock_all(["job", "stock"], TTL);
        service.lose_job(caller.run(nested).boxed());
    });
}

#[test]
fn reentered_call_is_dropped_and_its_caller_returns() {
    let cases = [
        (OnCancel::Default, 2),
        (OnCancel::Hold, 2),
        (OnCancel::Release, 1),
    ];
    assert_updates(&cases, |service| {
        let nested = service.locked(&["stock"], service.write());
        let counter = Arc::clone(&service.counter);
        let caller = service.locks.lock("stock", TTL).run(async move {
            tokio::select! {
                outcome = nested => panic!("the call has ended: {outcome:?}"),
                () = counter.until_in_flight() => Outcome::Ok(()),
            }
        });
        service.run(async { caller.await.unwrap() });
    });
}
