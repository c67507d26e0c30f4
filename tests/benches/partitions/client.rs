//! A process that increments a counter in a file under the lock.
//!
//! Each client also counts its own updates in a separate file. If two bodies overlap, an update is
//! lost and the shared counter ends up below the sum of the per-client counters.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;
use std::{env, io, thread};

use lock_runtime::{LockManager, OnDrop};
use tests::process::Process;
use tokio::time::sleep;

use crate::network::{Host, command_on};
use crate::servers::KEY;

/// The command-line flag that makes this executable run as a client process.
pub(crate) const ARGUMENT: &str = "--client";
/// The name of the shared counter's file.
pub(crate) const SHARED: &str = "counter";

/// The lock's ttl. It is far longer than a body takes on a busy machine, so that no update is lost
/// because a lease expired.
const TTL: Duration = Duration::from_secs(3);
const WAIT: Duration = Duration::from_secs(1);
/// The time between reading and writing the counter.
const BODY: Duration = Duration::from_millis(10);
const PAUSE: Duration = Duration::from_millis(10);

/// A counter that is stored in a file.
pub(crate) struct Counter(File);

impl Counter {
    pub(crate) fn open(directory: &Path, name: &str) -> Self {
        let file = File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(directory.join(name));
        Self(file.expect("the temporary directory is writable"))
    }

    pub(crate) fn get(&self) -> u64 {
        // A new file is empty, which leaves the value at 0.
        let mut bytes = [0; 8];
        self.0
            .read_at(&mut bytes, 0)
            .expect("the counter is readable");
        u64::from_le_bytes(bytes)
    }

    fn set(&self, value: u64) {
        self.0
            .write_all_at(&value.to_le_bytes(), 0)
            .expect("the counter is writable");
    }
}

/// Starts a client. It exits after its current call when it reads a line or its input closes.
pub(crate) fn spawn(host: Host, url: &str, replicas: u32, directory: &Path) -> io::Result<Process> {
    let mut command = command_on(host, env::current_exe()?);
    command
        .args([ARGUMENT, &host.to_string(), url, &replicas.to_string()])
        .current_dir(directory);
    Process::spawn_interactive(&mut command)
}

pub(crate) async fn run(name: &str, url: &str, replicas: &str) {
    let builder =
        LockManager::builder().replicas(replicas.parse().expect("the parent passes a number"));
    let locks = builder
        .connect_lazy(url)
        .expect("the parent passes a valid URL");
    let shared = Counter::open(Path::new("."), SHARED);
    let own = Counter::open(Path::new("."), name);
    let input = thread::spawn(|| io::stdin().lines().next());
    while !input.is_finished() {
        if let Ok(guard) = locks
            .lock(KEY, TTL)
            .wait(WAIT)
            .acquire(OnDrop::Release)
            .await
        {
            let value = shared.get();
            sleep(BODY).await;
            shared.set(value + 1);
            own.set(own.get() + 1);
            guard.release().await;
        }
        sleep(PAUSE).await;
    }
}
