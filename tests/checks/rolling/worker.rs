//! One process of a rolling deployment. `tests/checks/rolling.sh` compiles this file against the latest
//! release and the working tree.
//!
//! The first argument is the Redis URL. Commands arrive on standard input, and each call runs in
//! its own task:
//!
//! - `ID call MODE KEYS WAIT_MS` calls a locked function. `KEYS` is separated by commas.
//! - `ID finish` lets the body of that call return `Ok`.
//!
//! A call prints `ID started [FENCING_TOKEN]` when its body starts, and ends with `ID ok`,
//! `ID busy` or `ID error MESSAGE`.

use std::collections::HashMap;
use std::time::Duration;
use std::{env, io};

use lock_runtime::{LockError, LockManager, redis_lock, set_global_manager};
use tokio::runtime::Runtime;
use tokio::sync::oneshot;

struct Call {
    id: String,
    wait: Duration,
    finish: oneshot::Receiver<()>,
}

impl Call {
    async fn body(self, fence: Option<u64>) -> Result<(), LockError> {
        println!("{} started {}", self.id, fence.map(|fence| fence.to_string()).unwrap_or_default());
        // An error means that standard input was closed, and the process is about to exit.
        self.finish.await.ok();
        Ok(())
    }
}

#[redis_lock(key = "<key>", ttl = "60s", wait = call.wait)]
async fn plain(key: &str, call: Call) -> Result<(), LockError> {
    call.body(None).await
}

#[redis_lock(key = "<key>", ttl = "60s", wait = call.wait, fenced, lease = lock)]
async fn fenced(key: &str, call: Call) -> Result<(), LockError> {
    call.body(lock.fence()).await
}

#[redis_lock(key = "<key>", ttl = "60s", wait = call.wait, shared)]
async fn shared(key: &str, call: Call) -> Result<(), LockError> {
    call.body(None).await
}

#[redis_lock(key = "<key>", ttl = "60s", wait = call.wait, permits = 2)]
async fn permits(key: &str, call: Call) -> Result<(), LockError> {
    call.body(None).await
}

#[redis_lock(key = "<key>", for key in keys.split(','), ttl = "60s", wait = call.wait)]
async fn several(keys: &str, call: Call) -> Result<(), LockError> {
    call.body(None).await
}

#[redis_lock(key = "<key>", ttl = "60s", wait = call.wait, hold_at_least = "2s")]
async fn hold_at_least(key: &str, call: Call) -> Result<(), LockError> {
    call.body(None).await
}

#[redis_lock(key = "<key>", ttl = "60s", wait = call.wait, hold_after_ok = "2s")]
async fn hold_after_ok(key: &str, call: Call) -> Result<(), LockError> {
    call.body(None).await
}

#[redis_lock(key = "<key>", ttl = "2s", wait = call.wait, renew)]
async fn renew(key: &str, call: Call) -> Result<(), LockError> {
    call.body(None).await
}

async fn run(mode: String, keys: String, call: Call) {
    let id = call.id.clone();
    let result = match mode.as_str() {
        "plain" => plain(&keys, call).await,
        "fenced" => fenced(&keys, call).await,
        "shared" => shared(&keys, call).await,
        "permits" => permits(&keys, call).await,
        "several" => several(&keys, call).await,
        "hold_at_least" => hold_at_least(&keys, call).await,
        "hold_after_ok" => hold_after_ok(&keys, call).await,
        "renew" => renew(&keys, call).await,
        _ => return println!("{id} error unknown mode {mode}"),
    };
    match result {
        Ok(()) => println!("{id} ok"),
        Err(error) if error.is_busy() => println!("{id} busy"),
        Err(error) => println!("{id} error {error}"),
    }
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let url = env::args().nth(1).ok_or("usage: worker REDIS_URL")?;
    let runtime = Runtime::new()?;
    // The default timeouts are too short for an overloaded test machine.
    let timeout = Duration::from_secs(10);
    let builder = LockManager::builder().connect_timeout(timeout).response_timeout(timeout);
    set_global_manager(runtime.block_on(builder.connect(&url))?)?;

    let mut running = HashMap::new();
    for line in io::stdin().lines() {
        let line = line?;
        match line.split(' ').collect::<Vec<_>>()[..] {
            [id, "call", mode, keys, wait] => {
                let (sender, finish) = oneshot::channel();
                running.insert(id.to_owned(), sender);
                let call = Call { id: id.to_owned(), wait: Duration::from_millis(wait.parse()?), finish };
                runtime.spawn(run(mode.to_owned(), keys.to_owned(), call));
            }
            [id, "finish"] => {
                running.remove(id).ok_or("unknown call")?.send(()).ok();
            }
            _ => return Err(format!("unknown command: {line}").into()),
        }
    }
    Ok(())
}
