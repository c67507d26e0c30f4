//! Managers, their builder, credentials and pools.

use std::fmt::Display;
use std::future::Future;
use std::ops::DerefMut;
use std::rc::Rc;

use lock_runtime::redis::aio::ConnectionLike;
use lock_runtime::{
    Credentials, Faults, IntoKey, Key, Listing, LockError, LockManager, LockManagerBuilder,
    LockRequest, Snapshot, StoredLock, Tls, Topology, Unfinished, lock_key, redis,
    set_global_manager,
};

use super::{T, sends, spawns};

fn managers(
    locks: &LockManager,
    text: &str,
    into: impl Into<String> + Copy,
    display: impl std::fmt::Display,
    any_key: impl IntoKey,
    keys: impl IntoIterator<Item = impl IntoKey>,
) {
    sends::<Result<LockManager, LockError>>(LockManager::connect(text));
    spawns::<Result<LockManager, LockError>>(LockManager::from_env());
    let _: fn(&str) -> Result<LockManager, LockError> = LockManager::connect_lazy;
    let _: fn() -> LockManager = LockManager::in_memory;
    let _: fn() -> LockManagerBuilder = LockManager::builder;
    let _: fn() -> Option<LockManager> = LockManager::current;
    let _: fn(LockManager) -> Result<(), LockError> = set_global_manager;
    let key: Key = Key::verbatim(&display);
    let _: LockRequest = locks.lock("a", T);
    let _: LockRequest = locks.lock(&key, T);
    let _: LockRequest = locks.lock(lock_key!("a:<text>"), T);
    let _: LockRequest = locks.lock(&any_key, T);
    let _: LockRequest = locks.lock(any_key, T);
    let _: LockRequest = locks.lock_all(keys, T);
    sends::<u8>(locks.scope(async { 1u8 }));
    let _ = async {
        let _: Rc<u8> = locks.scope(async { Rc::new(1) }).await;
    };
    let _: Topology = locks.topology();
    let _: Snapshot = locks.snapshot();
    let _: Option<Faults> = locks.faults();
    let _: Listing = locks.list(into);
    sends::<Result<Option<StoredLock>, LockError>>(locks.inspect(text));
    sends::<Result<bool, LockError>>(locks.remove(text, text));
    let _: Result<&str, LockError> = key.as_str();
    sends::<Result<Option<StoredLock>, LockError>>(locks.inspect(&key));
    sends::<Result<bool, LockError>>(locks.remove(key, text));
    sends::<Result<(), Unfinished>>(locks.shutdown(T));
}

fn builders<C, E, G, P>(
    builder: LockManagerBuilder,
    text: &str,
    (into, as_ref): (impl Into<String>, impl AsRef<str>),
    urls: impl IntoIterator<Item = impl AsRef<str>>,
    provider: impl Fn() -> G + Send + Sync + 'static,
    map: impl Fn(&str, u16) -> (String, u16) + Send + Sync + 'static,
    connection: impl ConnectionLike + Clone + Send + Sync + 'static,
    pool: impl Fn() -> P + Send + Sync + 'static,
    multiplexed: redis::aio::MultiplexedConnection,
) where
    G: Future<Output = Result<Credentials, E>> + Send + 'static,
    P: Future<Output = Result<C, E>> + Send + 'static,
    C: ConnectionLike + Send + 'static,
    E: Display + 'static,
{
    let builder: LockManagerBuilder = builder
        .prefix(into)
        .owner(as_ref)
        .response_timeout(T)
        .connect_timeout(T)
        .fence_expiry(T)
        .watch_lock_order(true)
        .replicas(1u32)
        .replicas_within(T)
        .credentials(provider)
        .address_map(map);
    sends::<Result<LockManager, LockError>>(builder.clone().connect(text));
    sends::<Result<LockManager, LockError>>(builder.clone().connect_quorum([text, text, text]));
    let _ = async {
        let _: Result<LockManager, LockError> = builder.clone().connect_quorum(urls).await;
    };
    spawns::<Result<LockManager, LockError>>(builder.clone().connect_from_env());
    let _: Result<LockManager, LockError> = builder.clone().connect_lazy(text);
    let _: LockManager = builder.clone().build_on(connection);
    let _: LockManager = builder.clone().build_on(multiplexed);
    let _: LockManager = builder.clone().build_on_pool(pool);
    let _: LockManager = builder.build_in_memory();
}

fn credentials(user: impl Into<String>, password: impl Into<String> + Copy) {
    let _: Credentials = Credentials::new(user, password);
    let _: Credentials = Credentials::password(password).valid_for(T);
}

const _: fn(LockManagerBuilder, bool) -> LockManagerBuilder = LockManagerBuilder::native_release;
const _: fn(Tls) -> Tls = Tls::danger_accept_invalid_certs;

fn any_pool<P, G, C, E>(
    builder: LockManagerBuilder,
    pool: P,
    get: impl Fn(P) -> G + Send + Sync + 'static,
) -> LockManager
where
    P: Clone + Send + Sync + 'static,
    G: Future<Output = Result<C, E>> + Send + 'static,
    C: DerefMut<Target: ConnectionLike> + Send + 'static,
    E: Display + 'static,
{
    builder.build_on_pooled(pool, get)
}

fn common_pools(bb8: bb8::Pool<redis::Client>, deadpool: deadpool_redis::Pool) -> [LockManager; 2] {
    [
        LockManager::builder().build_on_pooled(bb8, |pool| async move { pool.get_owned().await }),
        LockManager::builder().build_on_pooled(deadpool, |pool| async move { pool.get().await }),
    ]
}
