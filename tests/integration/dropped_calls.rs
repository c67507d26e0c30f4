//! A call is dropped while its write continues elsewhere, and another process then updates the same
//! value. No update is lost, because the dropped call keeps its lock (guarantees 1 and 3).

use std::fmt::Debug;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use lock_runtime::{LockError, LockManager, OnDrop, redis_lock};
use tests::managers::patient;
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};
use tokio::net::TcpListener;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::SetOnce;
use tokio::time::timeout;

use crate::frameworks::send_until_reset;

mod stopped_work;

/// Longer than any test takes. The tests shorten it in Redis once the late write has landed.
const TTL: Duration = Duration::from_mins(10);

type Outcome = Result<(), LockError>;

/// A counter in a database that executes a write even if its sender has left.
#[derive(Default)]
struct Counter {
    value: AtomicU64,
    in_flight: SetOnce<u64>,
}

impl Counter {
    /// Reads the value and sends its successor. The write lands in [`land`](Self::land).
    async fn increment_slowly(&self) -> Outcome {
        let read = self.value.load(Ordering::SeqCst);
        self.in_flight.set(read + 1).unwrap();
        std::future::pending().await
    }

    async fn until_in_flight(&self) {
        timeout(PATIENCE, self.in_flight.wait()).await.unwrap();
    }

    fn land(&self) {
        let written = *self.in_flight.get().unwrap();
        self.value.store(written, Ordering::SeqCst);
    }
}

#[redis_lock(key = "stock", ttl = TTL, manager = locks)]
async fn increment(locks: &LockManager, counter: &Counter) -> Outcome {
    counter.increment_slowly().await
}

#[redis_lock(key = "stock", ttl = TTL, manager = locks, on_cancel = release)]
async fn increment_and_release(locks: &LockManager, counter: &Counter) -> Outcome {
    counter.increment_slowly().await
}

#[derive(Clone, Copy, Debug)]
enum Api {
    Attribute,
    Run,
    RunWithLease,
    GuardWithHold,
    /// The negative controls.
    AttributeWithRelease,
    RunWithRelease,
}

impl Api {
    fn call(self, locks: &LockManager, counter: &Arc<Counter>) -> BoxFuture<'static, Outcome> {
        let (locks, counter) = (locks.clone(), Arc::clone(counter));
        Box::pin(async move {
            let lock = locks.lock("stock", TTL);
            match self {
                Self::Attribute => increment(&locks, &counter).await,
                Self::AttributeWithRelease => increment_and_release(&locks, &counter).await,
                Self::Run => lock.run(counter.increment_slowly()).await,
                Self::RunWithRelease => {
                    let lock = lock.release_on_cancel();
                    lock.run(counter.increment_slowly()).await
                }
                Self::GuardWithHold => {
                    let guard = lock.acquire(OnDrop::Hold).await?;
                    let outcome = counter.increment_slowly().await;
                    guard.release().await;
                    outcome
                }
                Self::RunWithLease => {
                    let write = counter.increment_slowly().boxed();
                    lock.run_with_lease(async move |_| write.await).await?
                }
            }
        })
    }
}

/// The process whose call is dropped.
struct Service<A = Api> {
    runtime: Runtime,
    locks: LockManager,
    counter: Arc<Counter>,
    server: Arc<RedisServer>,
    api: A,
}

impl Service {
    fn call(&self) -> BoxFuture<'static, Outcome> {
        self.api.call(&self.locks, &self.counter)
    }
}

impl<A> Service<A> {
    /// Runs `task` as a task of the service, and then waits until the call has been dropped.
    fn run(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.runtime.block_on(async {
            tokio::spawn(task).await.unwrap();
            self.locks.shutdown(PATIENCE).await.unwrap();
        });
    }

    /// Returns the call once its write is in flight.
    fn start(&self, mut call: BoxFuture<'static, Outcome>) -> BoxFuture<'static, Outcome> {
        self.runtime.block_on(async {
            tokio::select! {
                outcome = &mut call => panic!("the call ended before its write: {outcome:?}"),
                () = self.counter.until_in_flight() => {}
            }
        });
        call
    }
}

/// Asserts that no update is lost if `drop_call` drops a call, unless that call releases its lock.
fn assert_no_update_is_lost(drop_call: impl Fn(Service)) {
    let cases = [
        (Api::Attribute, 2),
        (Api::Run, 2),
        (Api::RunWithLease, 2),
        (Api::GuardWithHold, 2),
        (Api::AttributeWithRelease, 1),
        (Api::RunWithRelease, 1),
    ];
    assert_updates(&cases, drop_call);
}

/// Asserts how many of two updates remain in each case, if `drop_call` stops the first one midway.
fn assert_updates<A: Copy + Debug>(cases: &[(A, u64)], drop_call: impl Fn(Service<A>)) {
    let other = Builder::new_current_thread().enable_all().build().unwrap();
    let server = Arc::new(other.block_on(RedisServer::start()));
    let next = other.block_on(patient().connect(&server.url())).unwrap();
    for mut builder in [Builder::new_current_thread(), Builder::new_multi_thread()] {
        for &(api, expected) in cases {
            let runtime = builder.worker_threads(2).enable_all().build().unwrap();
            let flavor = runtime.handle().runtime_flavor();
            let locks = runtime.block_on(patient().connect(&server.url())).unwrap();
            let counter = Arc::<Counter>::default();
            drop_call(Service {
                runtime,
                locks: locks.clone(),
                counter: Arc::clone(&counter),
                server: Arc::clone(&server),
                api,
            });
            other.block_on(async {
                // Waits for a release, if the call has sent one.
                locks.shutdown(PATIENCE).await.unwrap();
                increment_beside_the_late_write(&server, &next, &counter).await;
            });
            let value = counter.value.load(Ordering::SeqCst);
            assert_eq!(value, expected, "{api:?}, {flavor:?}");
        }
    }
}

/// The late write lands once the next caller has made its own update, or waits for the lock.
async fn increment_beside_the_late_write(
    server: &RedisServer,
    locks: &LockManager,
    counter: &Counter,
) {
    let update = locks.lock("stock", TTL).wait(PATIENCE).run(async {
        counter.value.fetch_add(1, Ordering::SeqCst);
        Outcome::Ok(())
    });
    let late_write = async {
        eventually("the next caller runs or waits", PATIENCE, async || {
            counter.value.load(Ordering::SeqCst) > 0 || server.exists("queue:{lock:stock}").await
        })
        .await;
        counter.land();
    };
    let kept = server.get("lock:stock").await;
    let expiry = async {
        late_write.await;
        if kept.is_some() {
            server.call::<()>(&["PEXPIRE", "lock:stock", "1"]).await;
        }
    };
    tokio::join!(update, expiry).0.unwrap();
}

#[test]
fn client_disconnects_from_axum_without_the_layer() {
    assert_no_update_is_lost(|service| {
        let (api, locks) = (service.api, service.locks.clone());
        let counter = Arc::clone(&service.counter);
        let in_handler = Arc::clone(&counter);
        let handler = axum::routing::post(move || api.call(&locks, &in_handler));
        service.run(async move {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap();
            let routes = axum::Router::new().route("/", handler);
            tokio::spawn(axum::serve(listener, routes).into_future());
            tokio::select! {
                () = send_until_reset(address, "/") => unreachable!(),
                () = counter.until_in_flight() => {}
            }
        });
    });
}

#[test]
fn timeout_elapses() {
    assert_no_update_is_lost(|service| {
        let call = service.start(service.call());
        service.run(async { assert!(timeout(Duration::ZERO, call).await.is_err()) });
    });
}

#[test]
fn select_takes_another_branch() {
    assert_no_update_is_lost(|service| {
        let (call, counter) = (service.call(), Arc::clone(&service.counter));
        service.run(async move {
            tokio::select! {
                outcome = call => panic!("the call has ended: {outcome:?}"),
                () = counter.until_in_flight() => {}
            }
        });
    });
}

#[test]
fn sibling_in_try_join_fails() {
    assert_no_update_is_lost(|service| {
        let (call, counter) = (service.call(), Arc::clone(&service.counter));
        service.run(async move {
            let call = call.map(|outcome| outcome.map_err(|_| "the call has failed"));
            let sibling = counter.until_in_flight().map(|()| Err::<(), _>("declined"));
            assert_eq!(tokio::try_join!(call, sibling), Err("declined"));
        });
    });
}

#[test]
fn task_is_aborted() {
    assert_no_update_is_lost(|service| {
        let task = service.runtime.spawn(service.start(service.call()));
        task.abort();
        service.run(async { assert!(task.await.unwrap_err().is_cancelled()) });
    });
}

#[test]
fn request_exceeds_give_up_after() {
    assert_no_update_is_lost(|service| {
        let layer = service.locks.layer().finish_on_cancel();
        let layer = layer.give_up_after(Duration::from_millis(1));
        let request = service.start(layer.protect(service.call()).boxed());
        service.run(async { drop(request) });
    });
}

#[test]
fn runtime_stops_without_a_shutdown() {
    assert_no_update_is_lost(|service| {
        service.runtime.spawn(service.start(service.call()));
    });
}

#[test]
fn runtime_stops_after_a_shutdown() {
    assert_no_update_is_lost(|service| {
        service.runtime.spawn(service.start(service.call()));
        let shutdown = service.locks.shutdown(Duration::from_millis(1));
        service.runtime.block_on(shutdown).unwrap_err();
    });
}
