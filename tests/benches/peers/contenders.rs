//! A common interface to the lock implementations being compared (the contenders): lock-runtime,
//! the raw-command baseline and other lock crates.

use std::error::Error;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use lock_runtime::{LockError, LockGuard, LockManager, OnDrop, redis, redis_lock};
use redis::aio::{ConnectionLike, MultiplexedConnection};
use redis::cluster_async::ClusterConnection;
use redis::{IntoConnectionInfo, PushInfo};
use tokio::sync::Mutex;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

pub(crate) type Outcome<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// The ttl for every contender that accepts one.
const TTL: Duration = Duration::from_secs(30);
/// The baseline's token. It has the length of a real token but costs nothing to generate.
pub(crate) const TOKEN: &str = "00000000-0000-4000-8000-000000000000";

/// A lock key.
#[derive(Debug, Clone)]
pub(crate) struct Key {
    /// The argument from which lock-runtime formats the key on each call.
    pub(crate) id: u64,
    /// The full Redis key for `id`, formatted in advance for the implementations other than
    /// lock-runtime.
    pub(crate) name: String,
}

impl Key {
    pub(crate) fn new(id: u64) -> Self {
        Self {
            id,
            name: format!("lock:order:{id}"),
        }
    }

    pub(crate) fn range(ids: RangeInclusive<u64>) -> Vec<Self> {
        ids.map(Self::new).collect()
    }
}

/// A lock implementation, connected on the runtime that measures it. Clones share the connection.
pub(crate) trait Contender: Clone + Send + Sync + 'static {
    /// The label used in tables.
    const NAME: &'static str;

    /// Connects with the default settings.
    fn connect(at: &Place) -> impl Future<Output = Outcome<Self>> + Send;

    /// Acquires and releases a free lock.
    fn cycle(&mut self, key: &Key) -> impl Future<Output = Outcome<()>> + Send;

    /// Waits for a lock, runs `body` and releases the lock. The baseline fails instead of waiting.
    fn hold<T: Send, B>(&mut self, key: &Key, body: B) -> impl Future<Output = Outcome<T>> + Send
    where
        B: Future<Output = T> + Send;
}

/// A contender whose guard can be dropped instead of released.
pub(crate) trait Droppable: Contender {
    /// Acquires and releases a lock.
    fn released(&mut self, key: &Key) -> impl Future<Output = Outcome<()>> + Send {
        self.cycle(key)
    }

    /// Acquires a lock and drops its guard.
    fn dropped(&mut self, key: &Key) -> impl Future<Output = Outcome<()>> + Send;
}

/// The server under test.
#[derive(Debug, Clone)]
pub(crate) struct Place {
    pub(crate) url: String,
    /// The SHA-1 of lock-runtime's release script, which the baseline runs too.
    pub(crate) release: String,
}

impl Place {
    /// Returns one URL for each server in `url`.
    pub(crate) fn servers(&self) -> Vec<String> {
        let servers = self
            .url
            .split_once("://")
            .map_or_default(|(_, servers)| servers);
        servers
            .split(',')
            .map(|server| format!("redis://{server}"))
            .collect()
    }
}

/// The annotated functions that are measured.
mod annotated {
    use super::{LockError, LockManager, redis_lock};

    #[redis_lock(key = "order:<id>", ttl = "30s", manager = locks)]
    pub(super) async fn pay(locks: &LockManager, id: u64) -> Result<u64, LockError> {
        Ok(id)
    }

    #[redis_lock(key = "order:<id>", ttl = "30s", release = background, manager = locks)]
    pub(super) async fn pay_in_background(locks: &LockManager, id: u64) -> Result<u64, LockError> {
        Ok(id)
    }

    #[redis_lock(key = "order:<id>", ttl = "30s", wait = "60s", manager = locks)]
    pub(super) async fn serve<T, B>(locks: &LockManager, id: u64, body: B) -> Result<T, LockError>
    where
        B: Future<Output = T>,
    {
        Ok(body.await)
    }

    #[redis_lock(key = "order:<id>", ttl = "30s", wait = "60s", release = background, manager = locks)]
    pub(super) async fn serve_in_background<T, B>(
        locks: &LockManager,
        id: u64,
        body: B,
    ) -> Result<T, LockError>
    where
        B: Future<Output = T>,
    {
        Ok(body.await)
    }
}

/// An annotated function that awaits its release.
#[derive(Clone)]
pub(crate) struct Product(pub(crate) LockManager);

impl Contender for Product {
    const NAME: &'static str = "lock-runtime";

    async fn connect(at: &Place) -> Outcome<Self> {
        Ok(Self(LockManager::connect(&at.url).await?))
    }

    async fn cycle(&mut self, key: &Key) -> Outcome<()> {
        annotated::pay(&self.0, key.id).await?;
        Ok(())
    }

    async fn hold<T: Send, B>(&mut self, key: &Key, body: B) -> Outcome<T>
    where
        B: Future<Output = T> + Send,
    {
        Ok(annotated::serve(&self.0, key.id, body).await?)
    }
}

impl Product {
    /// Acquires a lock through the guard API.
    pub(crate) async fn guard(&self, key: &Key) -> Outcome<LockGuard> {
        Ok(self
            .0
            .lock(
                lock_runtime::Key::verbatim(format!("order:{}", key.id)),
                TTL,
            )
            .acquire(OnDrop::Release)
            .await?)
    }
}

impl Droppable for Product {
    async fn released(&mut self, key: &Key) -> Outcome<()> {
        self.guard(key).await?.release().await;
        Ok(())
    }

    async fn dropped(&mut self, key: &Key) -> Outcome<()> {
        drop(self.guard(key).await?);
        Ok(())
    }
}

/// An annotated function that releases in the background.
#[derive(Clone)]
pub(crate) struct InBackground(LockManager);

impl Contender for InBackground {
    const NAME: &'static str = "lock-runtime, release = background";

    async fn connect(at: &Place) -> Outcome<Self> {
        Ok(Self(LockManager::connect(&at.url).await?))
    }

    async fn cycle(&mut self, key: &Key) -> Outcome<()> {
        annotated::pay_in_background(&self.0, key.id).await?;
        Ok(())
    }

    async fn hold<T: Send, B>(&mut self, key: &Key, body: B) -> Outcome<T>
    where
        B: Future<Output = T> + Send,
    {
        Ok(annotated::serve_in_background(&self.0, key.id, body).await?)
    }
}

/// An annotated function on a manager that releases with the server's compare-and-delete command,
/// if it has one.
#[derive(Clone)]
pub(crate) struct Native(Product);

impl Contender for Native {
    const NAME: &'static str = "lock-runtime, native release";

    async fn connect(at: &Place) -> Outcome<Self> {
        Ok(Self(Product(
            LockManager::builder()
                .native_release(true)
                .connect(&at.url)
                .await?,
        )))
    }

    fn cycle(&mut self, key: &Key) -> impl Future<Output = Outcome<()>> + Send {
        self.0.cycle(key)
    }

    fn hold<T: Send, B>(&mut self, key: &Key, body: B) -> impl Future<Output = Outcome<T>> + Send
    where
        B: Future<Output = T> + Send,
    {
        self.0.hold(key, body)
    }
}

/// The baseline lock: sends `SET NX PX` and the release script directly on a connection of the
/// `redis` crate.
#[derive(Clone)]
pub(crate) struct Raw<C> {
    connection: C,
    release: Arc<str>,
}

/// The baseline for a single server.
pub(crate) type Baseline = Raw<MultiplexedConnection>;
/// The baseline for a Cluster.
pub(crate) type ClusterBaseline = Raw<ClusterConnection>;

/// A connection type of the `redis` crate.
pub(crate) trait Connection: ConnectionLike + Clone + Send + Sync + 'static {
    const NAME: &'static str;

    fn open(at: &Place) -> impl Future<Output = redis::RedisResult<Self>> + Send;
}

impl Connection for MultiplexedConnection {
    const NAME: &'static str = "baseline: SET NX PX, EVALSHA";

    async fn open(at: &Place) -> redis::RedisResult<Self> {
        redis::Client::open(&*at.url)?
            .get_multiplexed_async_connection()
            .await
    }
}

impl Connection for ClusterConnection {
    const NAME: &'static str = "baseline: ClusterConnection, SET NX PX, EVALSHA";

    async fn open(at: &Place) -> redis::RedisResult<Self> {
        redis::cluster::ClusterClient::new(at.servers())?
            .get_async_connection()
            .await
    }
}

impl<L: Connection> Contender for Raw<L> {
    const NAME: &'static str = L::NAME;

    async fn connect(at: &Place) -> Outcome<Self> {
        Ok(Self {
            connection: L::open(at).await?,
            release: at.release.as_str().into(),
        })
    }

    async fn cycle(&mut self, key: &Key) -> Outcome<()> {
        self.hold(key, async {}).await
    }

    async fn hold<T: Send, B>(&mut self, key: &Key, body: B) -> Outcome<T>
    where
        B: Future<Output = T> + Send,
    {
        if !self.take(key).await? {
            return Err("the key was held".into());
        }
        let output = body.await;
        self.release(key).await?;
        Ok(output)
    }
}

impl<L: Connection> Raw<L> {
    async fn take(&mut self, key: &Key) -> Outcome<bool> {
        let mut set = redis::cmd("SET");
        set.arg(&key.name)
            .arg(TOKEN)
            .arg("NX")
            .arg("PX")
            .arg(30_000);
        Ok(set.query_async(&mut self.connection).await?)
    }

    async fn release(&mut self, key: &Key) -> Outcome<()> {
        let mut release = redis::cmd("EVALSHA");
        release.arg(&*self.release).arg(1).arg(&key.name).arg(TOKEN);
        if release.query_async(&mut self.connection).await? {
            Ok(())
        } else {
            Err("the key was lost".into())
        }
    }
}

/// The baseline for waiters: client-side tracking notifies the connection as soon as the key
/// changes.
#[derive(Clone)]
pub(crate) struct Pushed {
    baseline: Baseline,
    news: Arc<Mutex<UnboundedReceiver<PushInfo>>>,
}

impl Contender for Pushed {
    const NAME: &'static str = "baseline: GET, invalidation push, SET NX PX";

    async fn connect(at: &Place) -> Outcome<Self> {
        let info = at.url.as_str().into_connection_info()?;
        let settings = info
            .redis_settings()
            .clone()
            .set_protocol(redis::ProtocolVersion::RESP3);
        let client = redis::Client::open(info.set_redis_settings(settings))?;
        let (sender, news) = unbounded_channel();
        let config = redis::AsyncConnectionConfig::new().set_push_sender(sender);
        let mut connection = client
            .get_multiplexed_async_connection_with_config(&config)
            .await?;
        redis::cmd("CLIENT")
            .arg("TRACKING")
            .arg("ON")
            .exec_async(&mut connection)
            .await?;
        let baseline = Baseline {
            connection,
            release: at.release.as_str().into(),
        };
        Ok(Self {
            baseline,
            news: Arc::new(Mutex::new(news)),
        })
    }

    async fn cycle(&mut self, key: &Key) -> Outcome<()> {
        self.baseline.cycle(key).await
    }

    async fn hold<T: Send, B>(&mut self, key: &Key, body: B) -> Outcome<T>
    where
        B: Future<Output = T> + Send,
    {
        let mut news = self.news.lock().await;
        while !self.baseline.take(key).await? {
            let mut get = redis::cmd("GET");
            get.arg(&key.name);
            let holder: Option<String> = get.query_async(&mut self.baseline.connection).await?;
            if holder.is_some() {
                news.recv().await.ok_or("the connection has ended")?;
            }
        }
        let output = body.await;
        self.baseline.release(key).await?;
        Ok(output)
    }
}

/// The crate `rslock`.
#[derive(Clone)]
pub(crate) struct Rslock(pub(crate) rslock::LockManager);

/// `rslock` with a retry delay of up to 5 ms.
pub(crate) type TunedRslock = crate::tuned::Tuned<Rslock, 5>;

impl Contender for Rslock {
    const NAME: &'static str = "rslock 0.10";

    fn connect(at: &Place) -> impl Future<Output = Outcome<Self>> {
        std::future::ready(Ok(Self(rslock::LockManager::new(at.servers()))))
    }

    async fn cycle(&mut self, key: &Key) -> Outcome<()> {
        self.hold(key, async {}).await
    }

    async fn hold<T: Send, B>(&mut self, key: &Key, body: B) -> Outcome<T>
    where
        B: Future<Output = T> + Send,
    {
        let guard = self.0.acquire(&*key.name, TTL).await?;
        let output = body.await;
        guard.release().await;
        Ok(output)
    }
}

/// The crate `rlock`.
#[derive(Clone)]
pub(crate) struct Rlock(rlock::async_lock::RLock, pub(crate) rlock::AcquireOptions);

impl Contender for Rlock {
    const NAME: &'static str = "rlock 0.2";

    async fn connect(at: &Place) -> Outcome<Self> {
        Ok(Self(
            rlock::async_lock::RLock::new(&*at.url).await?,
            rlock::AcquireOptions::default(),
        ))
    }

    async fn cycle(&mut self, key: &Key) -> Outcome<()> {
        self.hold(key, async {}).await
    }

    async fn hold<T: Send, B>(&mut self, key: &Key, body: B) -> Outcome<T>
    where
        B: Future<Output = T> + Send,
    {
        let mut guard = self
            .0
            .acquire_mutex_with_options(&key.name, self.1.clone())
            .await?;
        let output = body.await;
        guard.release().await?;
        Ok(output)
    }
}

impl Droppable for Rlock {
    async fn dropped(&mut self, key: &Key) -> Outcome<()> {
        drop(self.0.acquire_mutex(&key.name).await?);
        Ok(())
    }
}

/// The crate `async-redis-lock`.
#[derive(Clone)]
pub(crate) struct AsyncRedisLock(
    async_redis_lock::Locker,
    pub(crate) async_redis_lock::Options,
);

impl Contender for AsyncRedisLock {
    const NAME: &'static str = "async-redis-lock 0.4";

    async fn connect(at: &Place) -> Outcome<Self> {
        Ok(Self(
            async_redis_lock::Locker::from_redis_url(&at.url).await?,
            // The default timeout is 1 s, and some waits here are longer.
            async_redis_lock::Options::new().timeout(None),
        ))
    }

    async fn cycle(&mut self, key: &Key) -> Outcome<()> {
        self.0.acquire(&key.name).await?.release().await?;
        Ok(())
    }

    async fn hold<T: Send, B>(&mut self, key: &Key, body: B) -> Outcome<T>
    where
        B: Future<Output = T> + Send,
    {
        let lock = self.0.acquire_with_options(&self.1, &key.name).await?;
        let output = body.await;
        lock.release().await?;
        Ok(output)
    }
}

impl Droppable for AsyncRedisLock {
    async fn dropped(&mut self, key: &Key) -> Outcome<()> {
        drop(self.0.acquire(&key.name).await?);
        Ok(())
    }
}

/// Evaluates `$work` with `$contender` as an alias for the `Contender` type whose `NAME` is
/// `$name`.
macro_rules! with_contender {
    ($name:expr, |$contender:ident| $work:expr) => {
        with_contender!(@ $name, $contender, $work, Product InBackground Baseline Pushed Rslock TunedRslock Rlock AsyncRedisLock)
    };
    (@ $name:expr, $contender:ident, $work:expr, $($kind:ident)*) => {
        match $name {
            $(<$crate::contenders::$kind as $crate::contenders::Contender>::NAME => {
                type $contender = $crate::contenders::$kind;
                $work
            })*
            name => panic!("no contender is called {name:?}"),
        }
    };
}
pub(crate) use with_contender;
