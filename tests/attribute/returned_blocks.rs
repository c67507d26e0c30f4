//! Functions without `async` that end in an async block.
#![allow(
    clippy::manual_async_fn,
    reason = "these signatures are the subject of the tests"
)]

use std::cell::Cell;
use std::fmt::Debug;
use std::future::Future;
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::future::{BoxFuture, FutureExt as _, LocalBoxFuture};
use lock_runtime::{LockError, LockManager, redis_lock};
use tests::calls::{is_send, run, run_while_held, tick};
use tests::events::Recorder;
use tokio::runtime::Builder;
use tracing::instrument;

type Outcome<T> = Result<T, LockError>;

/// Asserts that a call returns 7 if `order:7` is free, and `Busy` if it is held.
#[track_caller]
fn assert_locks<F: Future<Output = Outcome<u64>>>(call: impl Fn() -> F) {
    assert_eq!(run(call()).unwrap(), 7);
    assert!(run_while_held("order:7", call()).unwrap_err().is_busy());
}

/// Has the shape of `sqlx::Acquire`.
trait Acquire<'c> {
    fn acquire(self) -> BoxFuture<'c, Outcome<u64>>;
}

impl<'c> Acquire<'c> for &'c u64 {
    fn acquire(self) -> BoxFuture<'c, Outcome<u64>> {
        async move { Ok(*self) }.boxed()
    }
}

#[redis_lock(key = "order:<id>", ttl = "30s")]
fn alone<'a, 'c>(
    db: impl Acquire<'c> + Send + 'a,
    id: u64,
) -> impl Future<Output = Outcome<u64>> + Send + 'a {
    async move { Ok(db.acquire().await? + id) }
}

#[redis_lock(key = "order:<id>", ttl = "30s")]
fn boxed(id: &u64) -> BoxFuture<'_, Outcome<u64>> {
    async move { Ok(*id) }.boxed()
}

#[redis_lock(key = "order:<id>", ttl = "30s")]
fn boxed_local(id: u64) -> LocalBoxFuture<'static, Outcome<u64>> {
    let shared = Rc::new(id);
    async move {
        tick().await;
        Ok(*shared)
    }
    .boxed_local()
}

macro_rules! generated {
    ($name:ident($id:ident) -> $future:ty, $body:block) => {
        #[redis_lock(key = "order:<id>", ttl = "30s")]
        fn $name($id: u64) -> $future {
            async move $body
        }
    };
}

generated!(from_macro(id) -> impl Future<Output = Outcome<u64>>, { Ok(id) });

/// Guarantee 1, guarantee 6.
#[test]
fn each_ending_runs_under_the_lock() {
    assert_locks(|| is_send(alone(&0, 7)));
    assert_locks(|| is_send(boxed(&7)));
    assert_locks(|| boxed_local(7));
    assert_locks(|| from_macro(7));
}

#[test]
fn earlier_statements_run_at_the_call_and_the_block_only_with_the_lock() {
    #[redis_lock(key = "order:<id>", ttl = "30s")]
    fn count(id: u64, steps: &Cell<u64>) -> impl Future<Output = Outcome<()>> + '_ {
        if id > 0 {
            steps.set(1);
        }
        async move {
            steps.set(2);
            Ok(())
        }
    }

    let steps = Cell::new(0);
    let call = count(7, &steps);
    assert_eq!(steps.get(), 1);
    run_while_held("order:7", call).unwrap_err();
    assert_eq!(steps.get(), 1);
    run(count(7, &steps)).unwrap();
    assert_eq!(steps.get(), 2);
}

trait Orders: Sync {
    fn id(&self) -> u64;

    fn pay(&self) -> impl Future<Output = Outcome<u64>> + Send;

    fn ship(&self) -> BoxFuture<'_, Outcome<u64>>;

    #[redis_lock(key = "order:<id>", ttl = "30s")]
    fn refund(&self, id: u64) -> impl Future<Output = Outcome<u64>> + Send {
        async move { Ok(self.id()) }
    }
}

struct Order(u64);

impl Orders for Order {
    fn id(&self) -> u64 {
        self.0
    }

    #[redis_lock(key = "order:<self.0>", ttl = "30s")]
    fn pay(&self) -> impl Future<Output = Outcome<u64>> + Send {
        async move { Ok(self.0) }
    }

    #[redis_lock(key = "order:<self.0>", ttl = "30s")]
    fn ship(&self) -> BoxFuture<'_, Outcome<u64>> {
        async move { self.pay().await }.boxed()
    }
}

#[test]
fn trait_methods_run_under_the_lock() {
    assert_locks(|| Order(7).pay());
    assert_locks(|| Order(7).ship());
    assert_locks(|| Order(7).refund(7));
}

#[test]
fn instrument_may_be_on_either_side() {
    #[instrument]
    #[redis_lock(key = "order:<id>", ttl = "30s")]
    fn above(id: u64) -> impl Future<Output = Outcome<u64>> {
        async move {
            tracing::info!(body = "above");
            Ok(id)
        }
    }

    #[redis_lock(key = "order:<id>", ttl = "30s")]
    #[instrument]
    fn below(id: u64) -> impl Future<Output = Outcome<u64>> {
        async move {
            tracing::info!(body = "below");
            Ok(id)
        }
    }

    #[redis_lock(key = "order:<id>", ttl = "30s")]
    #[instrument]
    fn below_boxed(id: u64) -> BoxFuture<'static, Outcome<u64>> {
        async move { Ok(id) }.boxed()
    }

    assert_locks(|| above(7));
    assert_locks(|| below(7));
    assert_locks(|| below_boxed(7));
    let (recorder, _guard) = Recorder::install();
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    let locks = LockManager::in_memory();
    runtime.block_on(locks.scope(above(1))).unwrap();
    runtime.block_on(locks.scope(below(2))).unwrap();
    for name in ["above", "below"] {
        let mut events = recorder.events().into_iter();
        let event = events.find(|event| event.field("body") == name).unwrap();
        assert!(event.spans.iter().any(|span| span.name == name), "{name}");
    }
}

#[test]
fn options_apply_to_the_block() {
    static RUNS: AtomicU64 = AtomicU64::new(0);

    #[redis_lock(key = "mail:<id>", ttl = "30s", hold_after_ok = "1h", on_cancel = finish, manager = locks)]
    fn once(locks: LockManager, id: u64) -> impl Future<Output = Outcome<u64>> + Send {
        async move { Ok(RUNS.fetch_add(1, Ordering::Relaxed)) }
    }

    #[redis_lock(key = "order:<id>", ttl = "30s", or_else = |_| Box::new("busy"))]
    fn coerces(id: u64) -> impl Future<Output = Box<dyn Debug>> {
        async move { Box::new(id) as Box<dyn Debug> }
    }

    #[redis_lock(key = "customer:1", ttl = "30s")]
    #[redis_lock(key = "order:<id>", for id in ids, ttl = "30s", lease = lease)]
    fn stacked(ids: [u64; 1]) -> impl Future<Output = Outcome<u64>> {
        async move { Ok(if lease.is_lost() { 0 } else { 7 }) }
    }

    let locks = LockManager::in_memory();
    let twice = async { (once(locks.clone(), 1).await, once(locks, 1).await) };
    let (first, second) = run(twice);
    assert!(first.is_ok() && second.unwrap_err().is_busy());
    assert_eq!(RUNS.load(Ordering::Relaxed), 1);
    assert_eq!(format!("{:?}", run(coerces(7))), "7");
    let busy = run_while_held("order:7", coerces(7));
    assert_eq!(format!("{busy:?}"), "\"busy\"");
    assert_locks(|| stacked([7]));
    assert!(run_while_held("customer:1", stacked([7])).is_err());
}

/// The `Output` of the application's own trait need not be that of the future.
#[test]
fn return_type_need_not_name_the_output() {
    trait Job: Sized {
        type Output;

        fn start(self) -> impl Future<Output = Outcome<u64>>;
    }

    impl<F: Future<Output = Outcome<u64>>> Job for F {
        type Output = String;

        fn start(self) -> impl Future<Output = Outcome<u64>> {
            self
        }
    }

    #[redis_lock(key = "order:<id>", ttl = "30s")]
    fn job(id: u64) -> impl Job<Output = String> {
        async move { Ok(id) }
    }

    #[redis_lock(key = "order:<id>", ttl = "30s")]
    fn pinned_job(id: u64) -> impl Job<Output = String> {
        Box::pin(async move { Ok(id) })
    }

    #[redis_lock(key = "order:<id>", ttl = "30s")]
    fn pinned_beside_an_import(id: u64) -> impl Future<Output = Outcome<u64>> {
        use std::fmt::Result as Outcome;
        Box::pin(async move { Ok(Outcome::Ok(()).map_or(0, |()| id)) })
    }

    assert_locks(|| job(7).start());
    assert_locks(|| pinned_job(7).start());
    assert_locks(|| pinned_beside_an_import(7));
}
