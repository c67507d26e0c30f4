//! Simulates a process that is at its limit on threads.

use std::sync::mpsc;
use std::time::Duration;
use std::{fs, thread};

use futures_util::FutureExt as _;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::clock;
use crate::process::ran_in_separate_process_with;

/// The stack size of each thread in the child process.
const STACK: u64 = 256 << 20;

/// Like [`ran_in_separate_process`](crate::process::ran_in_separate_process), for a test that uses
/// [`NoMoreThreads`].
pub async fn ran_with_large_stacks() -> bool {
    ran_in_separate_process_with(&[("RUST_MIN_STACK", &STACK.to_string())]).await
}

/// Keeps this process from starting threads, until it is dropped.
///
/// The limit on threads does not apply to root. So this limits the address space instead, to less
/// than another stack. `pthread_create` fails with `EAGAIN` in both cases.
pub struct NoMoreThreads {
    limit: Rlimit,
    _parked: Vec<mpsc::Sender<()>>,
}

impl NoMoreThreads {
    /// Sets the limit. The test must start with [`ran_with_large_stacks`].
    ///
    /// # Panics
    ///
    /// If the limit cannot be set or has no effect.
    #[must_use]
    pub fn begin() -> Self {
        // The harness starts its timer thread on first use.
        clock::sleep(Duration::from_millis(1)).now_or_never();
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
