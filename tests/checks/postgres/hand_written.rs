//! The lock that replaces the guide's attributes in the benchmark: `SET NX PX`, or an all-or-none
//! script for several keys, retried after a random 10 to 50 ms.

use std::hash::{BuildHasher, RandomState};
use std::sync::{LazyLock, OnceLock};
use std::time::{Duration, Instant};

use redis::{Script, aio::MultiplexedConnection};

const ACQUIRE_ALL: &str = "
    if redis.call('EXISTS', unpack(KEYS)) > 0 then return 0 end
    for _, key in ipairs(KEYS) do redis.call('SET', key, ARGV[1], 'PX', 30000) end
    return 1";
const RELEASE: &str = "
    for _, key in ipairs(KEYS) do
        if redis.call('GET', key) == ARGV[1] then redis.call('DEL', key) end
    end";

static REDIS: OnceLock<MultiplexedConnection> = OnceLock::new();

pub async fn connect() -> anyhow::Result<()> {
    let client = redis::Client::open(std::env::var("REDIS_URL")?)?;
    let connection = client.get_multiplexed_async_connection().await?;
    REDIS.get_or_init(|| connection);
    Ok(())
}

pub async fn with_lock<T, E: From<anyhow::Error>>(
    keys: Vec<String>,
    body: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    static SCRIPT: LazyLock<Script> = LazyLock::new(|| Script::new(RELEASE));
    let (mut redis, token) = (REDIS.get().unwrap().clone(), random());
    acquire(&mut redis, &keys, token).await?;
    let result = body.await;
    let mut release = SCRIPT.key(&keys);
    let release = release.arg(token).invoke_async::<()>(&mut redis);
    release.await.map_err(anyhow::Error::from)?;
    result
}

async fn acquire(
    redis: &mut MultiplexedConnection,
    keys: &[String],
    token: u64,
) -> anyhow::Result<()> {
    static SCRIPT: LazyLock<Script> = LazyLock::new(|| Script::new(ACQUIRE_ALL));
    let deadline = Instant::now() + Duration::from_secs(5);
    loop {
        let is_acquired: bool = if let [key] = keys {
            let mut set = redis::cmd("SET");
            set.arg(key).arg(token).arg("NX").arg("PX").arg(30_000);
            set.query_async(redis).await?
        } else {
            SCRIPT.key(keys).arg(token).invoke_async(redis).await?
        };
        if is_acquired {
            return Ok(());
        }
        anyhow::ensure!(Instant::now() < deadline, "the lock is busy");
        tokio::time::sleep(Duration::from_millis(10 + random() % 41)).await;
    }
}

fn random() -> u64 {
    RandomState::new().hash_one(())
}
