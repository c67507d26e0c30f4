//! Runs each load, and each baseline, in a child process of this executable. The child's role is
//! the name of the load or baseline that it runs.

use std::collections::BTreeMap;
use std::env;
use std::process::{self, Command, ExitCode};
use std::time::Duration;

use lock_runtime::{LockError, LockErrorKind, LockManager};
use tests::process::Process;
use tokio::runtime::Builder;

use crate::{baseline, calls, leases, procfs, waiters};

/// The command-line flag that makes this executable run as a child process.
pub(crate) const CHILD: &str = "--child";
/// The time limit for a child process. It is longer than any load takes on a busy machine.
const PATIENCE: Duration = Duration::from_mins(30);
/// The last line that a child prints.
const DONE: &str = "done";

/// The arguments of a child process.
pub(crate) struct ChildArgs {
    pub(crate) url: String,
    numbers: Vec<usize>,
}

impl ChildArgs {
    pub(crate) fn number(&self, index: usize) -> usize {
        self.numbers[index]
    }

    /// Connects with the default timeouts, or with longer ones in a debug build, which is ten times
    /// slower.
    pub(crate) async fn connect(&self) -> LockManager {
        let builder = if cfg!(debug_assertions) {
            tests::managers::patient()
        } else {
            LockManager::builder()
        };
        builder
            .connect(&self.url)
            .await
            .expect("the manager connects")
    }
}

/// The main function of a child process.
pub(crate) fn child_main(words: &[String]) -> ExitCode {
    let [name, url, numbers @ ..] = words else {
        return ExitCode::from(2);
    };
    let numbers = numbers
        .iter()
        .map(|word| word.parse().expect("a number"))
        .collect();
    let args = ChildArgs {
        url: url.clone(),
        numbers,
    };
    tests::events::disable_callsites();
    let runtime = Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build();
    runtime.expect("a runtime is built").block_on(async {
        match name.as_str() {
            "calls" => calls::child(args).await,
            "waiters" => waiters::child(args).await,
            "leases" => leases::child(args).await,
            "calls baseline" => baseline::calls(args).await,
            "waiters baseline" => baseline::waiters(args).await,
            "leases baseline" => baseline::leases(args).await,
            _ => panic!("unknown role {name}"),
        }
    });
    println!("{DONE}");
    ExitCode::SUCCESS
}

/// Reports a measurement to the parent.
pub(crate) fn report(name: &str, number: f64) {
    println!("{name} {number}");
}

/// The measurements that a child reported.
pub(crate) struct Measurements(BTreeMap<String, f64>);

impl Measurements {
    pub(crate) fn get(&self, name: &str) -> f64 {
        *self.0.get(name).unwrap_or_else(|| {
            panic!(
                "the child did not report {name:?}; it reported {:?}",
                self.0
            )
        })
    }

    #[allow(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "it was a count"
    )]
    pub(crate) fn count(&self, name: &str) -> usize {
        self.get(name) as usize
    }
}

/// Runs async setup code that is not measured.
pub(crate) fn block_on<F: Future>(work: F) -> F::Output {
    Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a runtime is built")
        .block_on(work)
}

/// Runs a child process in the given role and waits for it to exit.
pub(crate) fn start(name: &str, url: &str, numbers: &[usize]) -> Measurements {
    let mut command = Command::new(env::current_exe().expect("a program knows its own path"));
    command
        .args([CHILD, name, url])
        .args(numbers.iter().map(usize::to_string));
    block_on(async {
        let child =
            Process::spawn_reading(&mut command).expect("this program can be started again");
        assert!(
            child.wait(PATIENCE).await.success(),
            "the process of {name} failed"
        );
        child.wait_for_line(DONE).await;
        let lines = child.lines();
        let numbers = lines.iter().filter_map(|line| line.rsplit_once(' '));
        Measurements(
            numbers
                .filter_map(|(name, number)| Some((name.to_owned(), number.parse().ok()?)))
                .collect(),
        )
    })
}

/// The resident memory of this process, in bytes.
pub(crate) fn memory() -> f64 {
    procfs::status(process::id(), "VmRSS") * 1_024.0
}

/// The CPU time of this process, in seconds.
pub(crate) fn cpu_time() -> f64 {
    procfs::cpu_seconds(process::id())
}

/// Returns whether a call was `Unavailable`. Panics on any other error.
pub(crate) fn is_unavailable<T>(result: &Result<T, LockError>) -> bool {
    result.as_ref().is_err_and(|error| {
        assert_eq!(error.kind(), LockErrorKind::Unavailable, "{error}");
        true
    })
}
