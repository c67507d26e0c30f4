//! A thread waits for its background releases when it ends, so the next `#[tokio::test]` finds
//! their keys free (guarantee 3).

use std::thread;
use std::time::{Duration, Instant};

use lock_runtime::{LockError, LockManager, redis_lock};
use tests::locks::lock_exclusive;
use tests::managers::patient;
use tests::proxy::{Flow, Proxy};
use tests::server::RedisServer;
use tokio::runtime::Builder;
use tokio::task::spawn_blocking;

const LIMIT: Duration = Duration::from_millis(500);

#[redis_lock(key = "order:1", ttl = "30s", manager = locks, release = background)]
async fn released_in_background(locks: &LockManager) -> Result<(), LockError> {
    Ok(())
}

/// Runs one call as `#[tokio::test]` does, with its own thread, runtime and manager. Returns the
/// time from the end of the call to the end of the thread.
fn run_like_a_test(url: String, mut runtime: Builder, has_guard: bool) -> Duration {
    let test = async move {
        let locks = patient().connect(&url).await.unwrap();
        if has_guard {
            drop(lock_exclusive(&locks, "order:1").await.unwrap());
        } else {
            released_in_background(&locks).await.unwrap();
        }
        Instant::now()
    };
    let thread = thread::spawn(move || runtime.enable_all().build().unwrap().block_on(test));
    thread.join().unwrap().elapsed()
}

/// On a busy machine, a run may occasionally reach the limit and leave its key.
#[tokio::test]
async fn next_test_finds_the_key_free() {
    const RUNS: usize = 10;
    const MAX_LEFT: usize = 2;
    let server = RedisServer::start().await;
    let proxy = Proxy::start(server.port());
    proxy.requests(Flow::Delay(Duration::from_millis(30)));
    for runtime in [Builder::new_current_thread, Builder::new_multi_thread] {
        for has_guard in [true, false] {
            let mut left = 0;
            for _ in 0..RUNS {
                let url = proxy.url();
                let test = spawn_blocking(move || run_like_a_test(url, runtime(), has_guard));
                let waited = test.await.unwrap();
                let is_free = !server.exists("lock:order:1").await;
                // The limit counts from the start of the release, which is before the call ends.
                assert!(is_free || waited > LIMIT / 2, "held after {waited:?}");
                left += usize::from(!is_free);
                assert!(left <= MAX_LEFT, "{left} runs have left their key");
                server.flush().await;
            }
        }
    }
}
