//! A process that cannot start another thread, and a URL with a host name, whose lookup needs one.

use std::sync::mpsc;
use std::time::Duration;
use std::{fs, thread};

use lock_runtime::{LockManager, ReleaseOutcome};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tests::managers::patient;
use tests::process::{Process, is_alone};
use tests::proxy::Proxy;
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};

const TTL: Duration = Duration::from_secs(600);
/// The stack size of each thread in the child process.
const STACK: u64 = 256 << 20;

/// Keeps this process from starting threads, until it is dropped.
///
/// The limit on threads does not apply to root. So this limits the address space instead, to less
/// than another stack. `pthread_create` fails with `EAGAIN` in both cases.
struct NoMoreThreads {
    limit: Rlimit,
    _parked: Vec<mpsc::Sender<()>>,
}

impl NoMoreThreads {
    fn begin() -> Self {
        let status = fs::read_to_string("/proc/self/status").unwrap();
        let size = status.split_once("VmSize:").unwrap().1;
        let kilobytes: u64 = size.split_whitespace().next().unwrap().parse().unwrap();
        let limit = getrlimit(Resource::As);
        let current = Some(kilobytes * 1024 + STACK * 3 / 4);
        setrlimit(Resource::As, Rlimit { current, ..limit }).unwrap();
        // The C library reuses the stacks of threads that have ended.
        let mut parked = Vec::new();
        loop {
            let (sender, receiver) = mpsc::channel();
            if thread::Builder::new()
                .spawn(move || receiver.recv())
                .is_err()
            {
                return Self {
                    limit,
                    _parked: parked,
                };
            }
            parked.push(sender);
            assert!(parked.len() < 100, "the limit has no effect");
        }
    }
}

impl Drop for NoMoreThreads {
    fn drop(&mut self) {
        setrlimit(Resource::As, self.limit).unwrap();
    }
}

async fn lock_and_release(locks: &LockManager) {
    let guard = locks.lock("order:1", TTL).acquire().await.unwrap();
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
}

/// Guarantee 8, guarantee 9.
#[tokio::test]
async fn manager_reconnects_to_a_host_name_without_a_new_thread() {
    const NAME: &str = concat!(module_path!(), "::child_without_threads");
    let server = RedisServer::start().await;
    let variables = [
        ("RUST_MIN_STACK", &*STACK.to_string()),
        ("SERVER_PORT", &*server.port().to_string()),
    ];
    let child = Process::of_this_test(NAME, &variables);
    assert!(child.wait(PATIENCE * 9).await.success());
    child.wait_for_line("test result: ok. 1 passed").await;
    assert_eq!(server.keys("lock:*").await, Vec::<String>::new());
}

#[tokio::test]
#[ignore = "entry point of a child process"]
async fn child_without_threads() {
    if !is_alone() {
        return;
    }
    let proxy = Proxy::start(std::env::var("SERVER_PORT").unwrap().parse().unwrap());
    let url = format!("redis://localhost:{}", proxy.port());
    let locks = patient().connect(&url).await.unwrap();
    let held = locks.lock("order:2", TTL).acquire().await.unwrap();
    // The stack of a lookup that is still ending would become free later.
    eventually("the lookup's thread ends", PATIENCE, async || {
        let threads = fs::read_dir("/proc/self/task").unwrap().flatten();
        !threads
            .filter_map(|thread| fs::read_to_string(thread.path().join("comm")).ok())
            .any(|name| name.starts_with("lock-runtime-dn"))
    })
    .await;

    let no_more_threads = NoMoreThreads::begin();
    proxy.cut();
    lock_and_release(&locks).await;

    // Without an open connection, the background thread has to connect for this release.
    proxy.cut();
    drop(held);
    locks.shutdown(PATIENCE).await.unwrap();

    // A new manager has no earlier addresses, so it fails until a thread can be started.
    assert!(patient().connect(&url).await.is_err());
    drop(no_more_threads);
    lock_and_release(&patient().connect(&url).await.unwrap()).await;
}
