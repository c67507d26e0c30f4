use redis::{Script, aio::MultiplexedConnection};

const RELEASE: &str = "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end return 0";

async fn sync_order(redis: &mut MultiplexedConnection, id: u64, token: &str) -> anyhow::Result<()> {
    let key = format!("lock:order:{id}");
    let acquired: bool = redis::cmd("SET").arg(&key).arg(token).arg("NX").arg("PX").arg(30_000).query_async(redis).await?;
    anyhow::ensure!(acquired, "busy");
    let result = copy_to_warehouse(id).await; // a panic here skips the release
    Script::new(RELEASE).key(&key).arg(token).invoke_async::<()>(redis).await?; // an error here hides the result
    result
}

async fn copy_to_warehouse(_id: u64) -> anyhow::Result<()> { Ok(()) }
