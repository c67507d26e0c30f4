//! The baseline for each load: sends the Redis commands that the library would send, but directly
//! through the `redis` crate.

use std::time::{Duration, Instant};

use lock_runtime::redis::aio::MultiplexedConnection;
use lock_runtime::redis::{self, AsyncConnectionConfig, Pipeline, Script};

use crate::calls::run_rounds;
use crate::children::{ChildArgs, cpu_time, report};

/// The Lua scripts that the library uses to release and renew a lock.
const RELEASE: &str = include_str!("../../../lock-runtime/src/backend/redis/scripts/release.lua");
const EXTEND: &str = concat!(
    include_str!("../../../lock-runtime/src/backend/redis/scripts/prelude.lua"),
    include_str!("../../../lock-runtime/src/backend/redis/scripts/exclusive_extend.lua")
);
/// A fixed token with the length of a real one.
const TOKEN: &str = "5f0c1f5e-8c0a-4b3e-9d62-3f1d2c4b5a69";
/// The maximum number of renewals that the library sends in one pipeline.
const PIPELINE: usize = 1_000;
/// The default response timeout of the library and of the `redis` crate.
const DEFAULT_TIMEOUT: Duration = Duration::from_millis(500);

async fn connect(url: &str) -> MultiplexedConnection {
    let client = redis::Client::open(url).expect("the URL is valid");
    let config = AsyncConnectionConfig::new().set_response_timeout(None);
    let connection = client
        .get_multiplexed_async_connection_with_config(&config)
        .await;
    connection.expect("Redis accepts connections")
}

async fn load_script(script: &str, server: &mut MultiplexedConnection) -> String {
    Script::new(script)
        .prepare_invoke()
        .load_async(server)
        .await
        .expect("Redis replies")
}

async fn set(key: &str, server: &mut MultiplexedConnection) {
    let mut set = redis::cmd("SET");
    set.arg(key).arg(TOKEN).arg("NX").arg("PX").arg(60_000);
    set.exec_async(server).await.expect("Redis replies");
}

async fn release(hash: &str, key: &str, server: &mut MultiplexedConnection) {
    let mut release = redis::cmd("EVALSHA");
    release.arg(hash).arg(1).arg(key).arg(TOKEN);
    release.exec_async(server).await.expect("Redis replies");
}

pub(crate) async fn calls(args: ChildArgs) {
    let mut server = connect(&args.url).await;
    let hash = load_script(RELEASE, &mut server).await;
    run_rounds(&args, |id, barrier| {
        let mut server = server.clone();
        let hash = hash.clone();
        async move {
            let key = format!("lock:order:{id}");
            let began = Instant::now();
            set(&key, &mut server).await;
            let would_time_out = began.elapsed() > DEFAULT_TIMEOUT;
            barrier.wait_while_held().await;
            release(&hash, &key, &mut server).await;
            would_time_out
        }
    })
    .await;
}

/// The baseline for the `waiters` load: acquires and releases one key in a loop, without
/// contention.
pub(crate) async fn waiters(args: ChildArgs) {
    let mut server = connect(&args.url).await;
    let hash = load_script(RELEASE, &mut server).await;
    let began = Instant::now();
    let before = cpu_time();
    for _ in 0..args.number(0) {
        set("lock:order:1", &mut server).await;
        release(&hash, "lock:order:1", &mut server).await;
    }
    report("seconds", began.elapsed().as_secs_f64());
    report("processor", cpu_time() - before);
}

/// The baseline for the `leases` load: renews as many keys as that load does, using prebuilt
/// pipelines.
pub(crate) async fn leases(args: ChildArgs) {
    let mut server = connect(&args.url).await;
    let hash = load_script(EXTEND, &mut server).await;
    let keys = args.number(0);
    let mut pipelines: Vec<Pipeline> = Vec::new();
    for first in (0..keys).step_by(PIPELINE) {
        let mut sets = redis::pipe();
        let mut renewals = redis::pipe();
        for id in first..(first + PIPELINE).min(keys) {
            let key = format!("lock:order:{id}");
            sets.cmd("SET")
                .arg(&key)
                .arg(TOKEN)
                .arg("PX")
                .arg(60_000)
                .ignore();
            renewals
                .cmd("EVALSHA")
                .arg(&hash)
                .arg(1)
                .arg(&key)
                .arg(TOKEN)
                .arg(60_000)
                .ignore();
        }
        sets.exec_async(&mut server).await.expect("Redis replies");
        pipelines.push(renewals);
    }
    let before = cpu_time();
    for _ in 0..args.number(1) {
        for renewals in &pipelines {
            renewals
                .exec_async(&mut server)
                .await
                .expect("Redis replies");
        }
    }
    report(
        "processor",
        (cpu_time() - before) / (keys * args.number(1)) as f64,
    );
    redis::cmd("FLUSHALL")
        .exec_async(&mut server)
        .await
        .expect("Redis replies");
}
