//! A program that uses a lock and ends without `shutdown`: `short-program URL RUNTIME ENDING`.
//!
//! It prints `ready` once it has its locks, and ends after a line on standard input or after Ctrl-C.
//! `lock/lifecycle/program_end.rs` runs it. A test cannot do this itself, because it needs the end
//! of a real main thread. `checks/cross/programs` builds it for other targets, so it cannot use the harness.

use std::error::Error;
use std::future::pending;
use std::time::Duration;
use std::{env, io, process, thread};

use lock_runtime::redis::{AsyncConnectionConfig, Client};
use lock_runtime::{
    Key, LockError, LockGuard, LockManager, LockManagerBuilder, OnDrop, redis_lock,
};
use tokio::runtime::{Builder, Runtime};
#[cfg(unix)]
use tokio::signal::unix;
use tokio::sync::oneshot;

type Result<T = ()> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

fn main() -> Result {
    let args: Vec<_> = env::args().skip(1).collect();
    let [url, flavour, ending] = &args[..] else {
        return Err("usage: short-program URL RUNTIME ENDING".into());
    };
    let run = |ending| runtime(flavour)?.block_on(run(url, ending));
    match ending.as_str() {
        #[cfg(unix)]
        "guard-in-forked-child" => {
            run("early-drop")?;
            in_forked_child(|| run("guard"))
        }
        #[cfg(unix)]
        "fork-during-release" => {
            let runtime = runtime(flavour)?;
            let guard = runtime.block_on(async {
                let locks = patient().connect(url).await?;
                Result::Ok(lock(&locks, "import").await?)
            })?;
            drop(runtime);
            wait_for_the_test();
            drop(guard);
            in_forked_child(|| Ok(()))
        }
        "unjoined-runtime" => {
            let runtime = Box::leak(Box::new(runtime(flavour)?));
            let url = url.clone();
            let task = runtime.spawn(async move { self::run(&url, "guard").await });
            runtime.block_on(task)?
        }
        "lost-leader" | "replaced-leader" => {
            let runtime = runtime(flavour)?;
            let task = runtime.spawn(lead(url.clone(), ending == "replaced-leader"));
            runtime.block_on(task)?
        }
        ending => run(ending),
    }
}

fn runtime(flavour: &str) -> Result<Runtime> {
    let mut builder = match flavour {
        "current_thread" => Builder::new_current_thread(),
        "multi_thread" => Builder::new_multi_thread(),
        _ => return Err(format!("unknown runtime {flavour}").into()),
    };
    Ok(builder.enable_all().build()?)
}

/// Returns a builder with long timeouts, so that a busy machine never causes a retry.
fn patient() -> LockManagerBuilder {
    let patience = Duration::from_secs(10);
    LockManager::builder()
        .connect_timeout(patience)
        .response_timeout(patience)
}

/// The child ends by returning from `main`.
#[cfg(unix)]
fn in_forked_child(child: impl FnOnce() -> Result) -> Result {
    use fork::{Fork, fork, waitpid};

    let Fork::Parent(id) = fork()? else {
        return child();
    };
    assert_eq!(waitpid(id)?, 0);
    println!("the child has ended");
    Ok(())
}

async fn run(url: &str, ending: &str) -> Result {
    let locks = patient().connect(url).await?;
    match ending {
        "guard" => {
            let _guard = lock(&locks, "import").await?;
            wait_for_the_test();
        }
        "panic" => import(&locks, async { panic_when_told() }).await?,
        "ctrl-c" => {
            #[cfg(unix)]
            let mut ctrl_c = unix::signal(unix::SignalKind::interrupt())?;
            #[cfg(windows)]
            let mut ctrl_c = tokio::signal::windows::ctrl_c()?;
            let work = async {
                println!("ready");
                pending::<()>().await;
            };
            tokio::select! {
                result = import(&locks, work) => result?,
                _ = ctrl_c.recv() => {}
            }
        }
        "task" => {
            spawn_import(&locks).await?;
            wait_for_the_test();
        }
        "scoped-thread" => {
            let guard = lock(&locks, "import").await?;
            wait_for_the_test();
            // The scope does not wait for the thread-local destructors of its threads.
            thread::scope(|scope| drop(scope.spawn(|| drop(guard))));
        }
        "pool-thread" => {
            let guard = lock(&locks, "import").await?;
            wait_for_the_test();
            let (dropped, is_dropped) = oneshot::channel();
            thread::spawn(|| {
                drop(guard);
                dropped.send(()).ok();
                loop {
                    thread::park();
                }
            });
            is_dropped.await?;
        }
        "joined-threads" => {
            let guards = [lock(&locks, "import").await?, lock(&locks, "report").await?];
            wait_for_the_test();
            for guard in guards {
                thread::spawn(|| drop(guard)).join().ok();
            }
        }
        "process-exit" => {
            let guard = lock(&locks, "import").await?;
            wait_for_the_test();
            drop(guard);
            process::exit(0);
        }
        "old-release" => {
            let guard = lock(&locks, "import").await?;
            wait_for_the_test();
            drop(guard);
            println!("dropped");
            io::stdin().lines().next();
        }
        "own-connection" => {
            let connection = Client::open(url)?
                .get_multiplexed_async_connection_with_config(
                    &AsyncConnectionConfig::new()
                        .set_connection_timeout(None)
                        .set_response_timeout(None),
                )
                .await?;
            let _guard = lock(&patient().build_on(connection), "import").await?;
            wait_for_the_test();
        }
        "guard-and-task" => {
            let _guard = lock(&locks, "report").await?;
            spawn_import(&locks).await?;
            wait_for_the_test();
        }
        "awaited-release" => {
            lock(&locks, "import").await?.release().await;
            wait_for_the_test();
        }
        "late-release" => {
            let guard = lock(&locks, "import").await?;
            wait_for_the_test();
            guard.release().await;
        }
        "early-drop" => {
            drop(lock(&locks, "report").await?);
            // This reply follows that of the background release.
            lock(&locks, "report").await?.release().await;
        }
        _ => return Err(format!("unknown ending {ending}").into()),
    }
    Ok(())
}

/// Ends the process after the lease is lost, as a leader does to stop its workers.
async fn lead(url: String, awaits_release: bool) -> Result {
    let locks = patient().connect(&url).await?;
    let guard = locks
        .lock("import", Duration::from_secs(2))
        .renew()
        .acquire(OnDrop::Release)
        .await?;
    println!("ready");
    guard.lost().await;
    println!("lost");
    io::stdin().lines().next();
    if awaits_release {
        guard.release().await;
    } else {
        drop(guard);
    }
    process::exit(0)
}

async fn lock(locks: &LockManager, key: &str) -> std::result::Result<LockGuard, LockError> {
    locks
        .lock(Key::verbatim(key), Duration::from_mins(10))
        .acquire(OnDrop::Release)
        .await
}

#[redis_lock(key = "import", ttl = "10m", manager = locks, on_cancel = release)]
async fn import(
    locks: &LockManager,
    work: impl Future<Output = ()>,
) -> std::result::Result<(), LockError> {
    work.await;
    Ok(())
}

/// Returns when a task holds the lock. That task never ends.
async fn spawn_import(locks: &LockManager) -> Result {
    let (started, has_started) = oneshot::channel();
    let locks = locks.clone();
    let work = async {
        started.send(()).ok();
        pending::<()>().await;
    };
    tokio::spawn(async move { import(&locks, work).await });
    Ok(has_started.await?)
}

fn wait_for_the_test() {
    println!("ready");
    io::stdin().lines().next();
}

fn panic_when_told() {
    wait_for_the_test();
    panic!("the import has failed");
}
