//! Processes of their own: this program again, with a part to play.

use std::collections::BTreeMap;
use std::env;
use std::process::{self, Command, ExitCode};
use std::time::Duration;

use lock_runtime::{LockError, LockErrorKind, LockManager};
use tests::process::Process;
use tokio::runtime::Builder;

use crate::{calls, floor, leases, procfs, slow, waiters};

/// Says to this program that it is a child, before the words of its part.
pub(crate) const CHILD: &str = "--child";
/// Longer than any load takes on a busy machine.
const PATIENCE: Duration = Duration::from_secs(1_800);
/// The last line of a child.
const DONE: &str = "done";

/// What a child was given when it was started.
pub(crate) struct Part {
    pub(crate) url: String,
    numbers: Vec<usize>,
}

impl Part {
    pub(crate) fn number(&self, index: usize) -> usize {
        self.numbers[index]
    }

    /// A manager with the default timeouts. A build without optimisation, as in CI, is ten times slower and gets longer ones.
    pub(crate) async fn connect(&self) -> LockManager {
        let builder = if cfg!(debug_assertions) { tests::stores::patient() } else { LockManager::builder() };
        builder.connect(&self.url).await.expect("the manager connects")
    }
}

/// Plays the part.
pub(crate) fn play(words: &[String]) -> ExitCode {
    let [name, url, numbers @ ..] = words else { return ExitCode::from(2) };
    let numbers = numbers.iter().map(|word| word.parse().expect("a number")).collect();
    let part = Part { url: url.clone(), numbers };
    tests::events::stay_asleep();
    let runtime = Builder::new_multi_thread().worker_threads(2).enable_all().build();
    runtime.expect("a runtime is built").block_on(async {
        match name.as_str() {
            "calls" => calls::child(part).await,
            "waiters" => waiters::child(part).await,
            "leases" => leases::child(part).await,
            "slow" => slow::child(part).await,
            "floor of calls" => floor::calls(part).await,
            "floor of waiters" => floor::waiters(part).await,
            "floor of leases" => floor::leases(part).await,
            _ => panic!("{name} is no part"),
        }
    });
    println!("{DONE}");
    ExitCode::SUCCESS
}

/// Says a number to the parent.
pub(crate) fn say(name: &str, number: f64) {
    println!("{name} {number}");
}

/// What a child has said.
pub(crate) struct Said(BTreeMap<String, f64>);

impl Said {
    pub(crate) fn get(&self, name: &str) -> f64 {
        *self.0.get(name).unwrap_or_else(|| panic!("the child has not said {name:?}, but {:?}", self.0))
    }

    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "it was a count")]
    pub(crate) fn count(&self, name: &str) -> usize {
        self.get(name) as usize
    }
}

/// Awaits what needs a runtime and is not measured.
pub(crate) fn block_on<F: Future>(work: F) -> F::Output {
    Builder::new_current_thread().enable_all().build().expect("a runtime is built").block_on(work)
}

/// Starts this program again to play a part, and waits for its end.
pub(crate) fn start(name: &str, url: &str, numbers: &[usize]) -> Said {
    let mut command = Command::new(env::current_exe().expect("a program knows its own path"));
    command.args([CHILD, name, url]).args(numbers.iter().map(usize::to_string));
    block_on(async {
        let child = Process::spawn_reading(&mut command).expect("this program can be started again");
        assert!(child.wait(PATIENCE).await.success(), "the process of {name} failed");
        child.wait_for_line(DONE).await;
        let lines = child.lines();
        let numbers = lines.iter().filter_map(|line| line.rsplit_once(' '));
        Said(numbers.filter_map(|(name, number)| Some((name.to_owned(), number.parse().ok()?))).collect())
    })
}

/// The resident memory of this process, in bytes.
pub(crate) fn memory() -> f64 {
    procfs::status(process::id(), "VmRSS") * 1_024.0
}

/// The processor time of this process, in seconds.
pub(crate) fn processor() -> f64 {
    procfs::cpu_seconds(process::id())
}

/// Whether a call was `Unavailable`. No other error may come.
pub(crate) fn is_unavailable<T>(result: &Result<T, LockError>) -> bool {
    result.as_ref().is_err_and(|error| {
        assert_eq!(error.kind(), LockErrorKind::Unavailable, "{error}");
        true
    })
}
