//! A program whose work is dropped during a write, in each way that the tests vary.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use lock_runtime::{Key, LockError, LockGuard, LockManager, OnDrop, redis_lock};
use tests::managers::patient;
use tests::proxy::Proxy;
use tests::server::RedisServer;
use tests::{PATIENCE, clock};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::Notify;
use tokio::task::{JoinHandle, LocalSet};

/// Longer than any test takes, so a key that is missing has been released.
pub(super) const TTL: Duration = Duration::from_mins(10);

pub(super) type Outcome = Result<(), LockError>;
pub(super) type Work = BoxFuture<'static, Outcome>;

/// What the work of a program can use.
#[derive(Clone)]
pub(super) struct App {
    /// The manager that the program shuts down.
    pub(super) locks: LockManager,
    /// A manager that the program never shuts down.
    pub(super) second: LockManager,
    pub(super) server: Arc<RedisServer>,
    /// Between the two managers and the server.
    pub(super) proxy: Arc<Proxy>,
    is_writing: Arc<Notify>,
}

impl App {
    /// Starts a write that gets no reply, and lets the program continue to its end.
    pub(super) async fn write(&self) -> Outcome {
        self.is_writing.notify_one();
        pending().await
    }

    pub(super) async fn until_writing(&self) {
        self.is_writing.notified().await;
    }

    pub(super) async fn guard(&self, key: &str) -> Result<LockGuard, LockError> {
        self.locks
            .lock(Key::verbatim(key), TTL)
            .acquire(OnDrop::Release)
            .await
    }

    /// Holds a guard of `locks` during a write.
    pub(super) fn write_under(&self, locks: &LockManager, key: &str) -> Work {
        let (app, lock) = (self.clone(), locks.lock(Key::verbatim(key), TTL));
        Box::pin(async move {
            let _guard = lock.acquire(OnDrop::Release).await?;
            app.write().await
        })
    }
}

pub(super) fn protect(locks: &LockManager, work: Work) -> Work {
    locks.layer().finish_on_cancel().protect(work).boxed()
}

pub(super) fn scope(locks: &LockManager, work: Work) -> Work {
    let locks = locks.clone();
    Box::pin(async move { locks.scope(work).await })
}

#[redis_lock(key = "body", ttl = TTL, on_cancel = finish, manager = locks)]
pub(super) async fn locked_body(locks: LockManager, work: Work) -> Outcome {
    work.await
}

#[redis_lock(key = "body", ttl = TTL, on_cancel = finish, if = false)]
pub(super) async fn unlocked_body(work: Work) -> Outcome {
    work.await
}

#[redis_lock(key = "function", ttl = TTL)]
async fn plain_function(work: Work) -> Outcome {
    work.await
}

#[redis_lock(key = "held", ttl = TTL, on_cancel = hold)]
async fn holding_function(work: Work) -> Outcome {
    work.await
}

/// The kinds of work that keep the guards inside them.
#[derive(Clone, Copy, Debug)]
pub(super) enum Owner {
    Request,
    Body,
    UnlockedBody,
    Function,
    HoldingFunction,
    Run,
}

impl Owner {
    /// These move to a task if their caller leaves.
    pub(super) const FINISHING: [Self; 3] = [Self::Request, Self::Body, Self::UnlockedBody];
    /// These are dropped if their caller leaves.
    pub(super) const DROPPED: [Self; 3] = [Self::Function, Self::HoldingFunction, Self::Run];

    /// Runs `work` inside this owner, with the program's manager in scope.
    pub(super) fn around(self, app: &App, work: Work) -> Work {
        let locks = &app.locks;
        match self {
            Self::Request => {
                let first = locks.lock("first", TTL).run(async { Outcome::Ok(()) });
                let request = async move { first.await.and(work.await) };
                protect(locks, request.boxed())
            }
            Self::Body => scope(locks, locked_body(locks.clone(), work).boxed()),
            Self::UnlockedBody => scope(locks, unlocked_body(work).boxed()),
            Self::Function => scope(locks, plain_function(work).boxed()),
            Self::HoldingFunction => scope(locks, holding_function(work).boxed()),
            Self::Run => scope(locks, locks.lock("block", TTL).run(work).boxed()),
        }
    }

    /// Adds the owner's own key.
    pub(super) fn and_own_key<'a>(self, keys: &[&'a str]) -> Vec<&'a str> {
        let own = match self {
            Self::Request | Self::UnlockedBody => None,
            Self::Body => Some("body"),
            Self::Function => Some("function"),
            Self::HoldingFunction => Some("held"),
            Self::Run => Some("block"),
        };
        keys.iter().copied().chain(own).collect()
    }
}

#[derive(Clone, Copy, Debug)]
enum Flavor {
    CurrentThread,
    MultiThread,
    /// As in a worker of actix-web, the caller is dropped while the runtime still accepts tasks.
    LocalSet,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Setting {
    flavor: Flavor,
    /// The caller has left before the program ends, so its work was dropped or has moved to a task.
    has_left: bool,
}

pub(super) fn settings() -> impl Iterator<Item = Setting> {
    [Flavor::CurrentThread, Flavor::MultiThread, Flavor::LocalSet]
        .into_iter()
        .flat_map(|flavor| [false, true].map(|has_left| Setting { flavor, has_left }))
}

pub(super) fn owners_and_settings() -> impl Iterator<Item = (Owner, Setting)> {
    let owners = Owner::FINISHING.into_iter().chain(Owner::DROPPED);
    owners.flat_map(|owner| settings().map(move |setting| (owner, setting)))
}

/// The fields are dropped in order.
struct Executor {
    local: LocalSet,
    runtime: Runtime,
}

pub(super) struct Program {
    pub(super) app: App,
    setting: Setting,
    executor: Executor,
}

impl Program {
    pub(super) fn new(setting: Setting) -> Self {
        let mut builder = match setting.flavor {
            Flavor::MultiThread => Builder::new_multi_thread(),
            Flavor::CurrentThread | Flavor::LocalSet => Builder::new_current_thread(),
        };
        // With one worker, the same thread drops every task.
        let runtime = builder.worker_threads(1).enable_all().build().unwrap();
        let app = runtime.block_on(async {
            let server = RedisServer::start().await;
            server.load_scripts().await;
            let proxy = Proxy::start(server.port());
            App {
                locks: patient().connect(&proxy.url()).await.unwrap(),
                second: patient().connect(&proxy.url()).await.unwrap(),
                server: Arc::new(server),
                proxy: Arc::new(proxy),
                is_writing: Arc::default(),
            }
        });
        let local = LocalSet::new();
        Self {
            app,
            setting,
            executor: Executor { local, runtime },
        }
    }

    pub(super) fn block_on<F: Future>(&self, future: F) -> F::Output {
        let Executor { local, runtime } = &self.executor;
        local.block_on(runtime, future)
    }

    /// Spawns a task, and runs the program until that task writes.
    pub(super) fn spawn(&self, work: Work) -> JoinHandle<Outcome> {
        let mut task = match self.setting.flavor {
            Flavor::LocalSet => self.executor.local.spawn_local(work),
            Flavor::CurrentThread | Flavor::MultiThread => self.executor.runtime.spawn(work),
        };
        self.block_on(async {
            tokio::select! {
                ended = &mut task => panic!("the work ended before its write: {ended:?}"),
                () = self.app.until_writing() => {}
                () = clock::sleep(PATIENCE) => panic!("the work did not reach its write"),
            }
        });
        task
    }

    /// Like [`spawn`](Self::spawn), but the caller then leaves if the setting says so.
    pub(super) fn call(&self, work: Work) {
        let caller = self.spawn(work);
        if self.setting.has_left {
            self.leave(caller);
        }
    }

    pub(super) fn leave(&self, caller: JoinHandle<Outcome>) {
        caller.abort();
        self.block_on(caller).unwrap_err();
        // Lets the moved work run.
        self.block_on(tokio::task::yield_now());
    }

    /// Calls `shutdown`, which times out if it has any work to wait for.
    pub(super) fn shut_down(&self) {
        self.block_on(self.app.locks.shutdown(Duration::from_millis(1)))
            .ok();
    }

    /// Stops the runtime, as the end of `main` does.
    pub(super) fn exit(self) -> Exited {
        self.exit_with(drop)
    }

    /// Like [`exit`](Self::exit), but lets `stop` drop the runtime.
    pub(super) fn exit_with(self, stop: impl FnOnce(Box<dyn std::any::Any>)) -> Exited {
        stop(Box::new(self.executor));
        let exited = Exited {
            runtime: Builder::new_current_thread().enable_all().build().unwrap(),
            app: self.app,
            setting: self.setting,
        };
        // Waits for every release, so that the keys which remain are final.
        for locks in [&exited.app.locks, &exited.app.second] {
            exited.runtime.block_on(locks.shutdown(PATIENCE)).unwrap();
        }
        exited
    }
}

/// What a program has left in Redis.
pub(super) struct Exited {
    app: App,
    setting: Setting,
    runtime: Runtime,
}

impl Exited {
    /// Runs `check` with the server, and with the manager of the process that starts next.
    pub(super) fn check(&self, check: impl AsyncFnOnce(&RedisServer, LockManager)) {
        let server = &self.app.server;
        self.runtime.block_on(async {
            check(server, patient().connect(&server.url()).await.unwrap()).await;
        });
    }

    /// Asserts that exactly these keys remain, each for the rest of its lease.
    #[track_caller]
    pub(super) fn assert_kept(&self, keys: &[&str]) {
        let mut expected: Vec<_> = keys.iter().map(|key| format!("lock:{key}")).collect();
        expected.sort();
        let remaining = self.runtime.block_on(self.app.server.keys("lock:*"));
        assert_eq!(remaining, expected, "{:?}", self.setting);
        self.check(async |server, next| {
            for key in keys {
                let left = server.pttl(&format!("lock:{key}")).await;
                let left = Duration::from_millis(left.try_into().expect("the key expires"));
                assert!(left > TTL / 2 && left <= TTL, "{key}: {left:?}");
                let error = next
                    .lock(Key::verbatim(*key), TTL)
                    .acquire(OnDrop::Release)
                    .await
                    .unwrap_err();
                assert!(error.is_busy() && error.is_retryable(), "{key}: {error}");
            }
        });
    }
}

/// Runs `work` until it writes, and exits without a shutdown.
pub(super) fn cut_off(setting: Setting, work: impl FnOnce(&App) -> Work) -> Exited {
    let program = Program::new(setting);
    program.call(work(&program.app));
    program.exit()
}

/// Cuts `work` off inside each owner and in each setting, and asserts that exactly `kept` remains.
#[track_caller]
pub(super) fn assert_kept_in_each_owner<F>(kept: &[&str], work: impl Fn(App) -> F)
where
    F: Future<Output = Outcome> + Send + 'static,
{
    for (owner, setting) in owners_and_settings() {
        println!("{owner:?}");
        cut_off(setting, |app| owner.around(app, work(app.clone()).boxed()))
            .assert_kept(&owner.and_own_key(kept));
    }
}
