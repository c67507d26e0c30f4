//! Stress test: four processes run 10,000 operations in every lock mode on one server, or 100,000
//! with `STRESS=long`. Mutual exclusion is checked on their recorded history, and a negative control
//! shows that the check detects violations.

use std::collections::BTreeSet;
use std::env;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use lock_runtime::{Key, LockError, LockGuard, LockManager, OnDrop, ReleaseOutcome};
use tests::PATIENCE;
use tests::history::{History, Mode, Section, Violation};
use tests::process::{Process, one_at_a_time};
use tests::random::Random;
use tests::server::RedisServer;

const SEED: u64 = 20_260_502;
const PROCESSES: u64 = 4;
const TASKS: u64 = 16;
/// The ttl of every lock. It is far longer than the whole test, so that no lease expires.
const TTL: Duration = Duration::from_mins(10);
const WAIT: Duration = Duration::from_millis(100);
/// The time limit for a child process, which is far longer than a run takes.
const RUN_TIMEOUT: Duration = Duration::from_secs(400);

const RUN: &str = "LOCK_RUNTIME_TEST_MIXED";

fn random_mode(random: &mut Random) -> Mode {
    match random.below(3) {
        0 => Mode::Exclusive,
        1 => Mode::Shared,
        _ => Mode::Permits(2 + u32::try_from(random.below(4)).unwrap()),
    }
}

/// The number of acquisitions of each kind, and of `Busy` errors.
#[derive(Default)]
struct Counts {
    exclusive: AtomicU64,
    shared: AtomicU64,
    permits: AtomicU64,
    multi_key: AtomicU64,
    busy: AtomicU64,
}

impl Counts {
    const NAMES: [&str; 5] = ["exclusive", "shared", "permits", "several keys", "busy"];

    fn of(&self, mode: Mode, multi_key: bool) -> &AtomicU64 {
        match mode {
            _ if multi_key => &self.multi_key,
            Mode::Exclusive => &self.exclusive,
            Mode::Shared => &self.shared,
            Mode::Permits(_) => &self.permits,
        }
    }

    fn list(&self) -> [u64; 5] {
        [
            &self.exclusive,
            &self.shared,
            &self.permits,
            &self.multi_key,
            &self.busy,
        ]
        .map(|count| count.load(Ordering::Relaxed))
    }
}

/// The parameters of a child process, which are passed in an environment variable.
struct Run {
    url: String,
    file: String,
    number: u64,
    operations: u64,
    keys: u64,
    /// For the negative control: acquires every lock as `shared`, but records the intended mode.
    wrong: bool,
}

impl Run {
    fn from_env() -> Option<Self> {
        let words = env::var(RUN).ok()?;
        let words: Vec<&str> = words.split(' ').collect();
        let [url, number, operations, keys, wrong, file] = words[..] else {
            panic!("{words:?}")
        };
        Some(Self {
            url: url.into(),
            file: file.into(),
            number: number.parse().unwrap(),
            operations: operations.parse().unwrap(),
            keys: keys.parse().unwrap(),
            wrong: wrong == "wrong",
        })
    }

    fn start(&self) -> Process {
        let Self {
            url,
            file,
            number,
            operations,
            keys,
            wrong,
        } = self;
        let wrong = if *wrong { "wrong" } else { "right" };
        let words = format!("{url} {number} {operations} {keys} {wrong} {file}");
        Process::of_this_test(
            concat!(module_path!(), "::child_process_entry_point"),
            &[(RUN, &words)],
        )
    }
}

async fn acquire(locks: &LockManager, keys: &[String], mode: Mode) -> Result<LockGuard, LockError> {
    let request = match keys {
        [key] => locks.lock(Key::verbatim(key), TTL),
        multi_key => locks.lock_all(multi_key.iter().map(Key::verbatim), TTL),
    };
    let request = match mode {
        Mode::Exclusive => request,
        Mode::Shared => request.shared(),
        Mode::Permits(most) => request.permits(most),
    };
    request.wait(WAIT).acquire(OnDrop::Release).await
}

/// Records the start of a critical section for each key of a guard that was requested at `began`.
fn enter(history: &History, mode: Mode, guard: &LockGuard, began: Instant) -> Vec<Section> {
    // Call `Instant::now()` before `remaining()`. A pause between the two calls can then only make
    // the computed deadline and request time earlier, never later.
    let deadline = Instant::now() + guard.remaining();
    // A lease is valid for its ttl minus 1% and 2 ms, counted from the successful request.
    let attempt = (deadline + TTL / 100 + Duration::from_millis(2)).checked_sub(TTL);
    let requested_at = attempt.map_or(began, |attempt| attempt.max(began));
    assert!(
        requested_at <= Instant::now(),
        "the lease is valid for longer than this test expects"
    );
    guard
        .keys()
        .map(|key| history.enter_as(mode, key, requested_at, deadline, guard.token()))
        .collect()
}

/// Tries random operations until one acquires its lock, and runs that operation.
async fn operate(
    locks: &LockManager,
    history: &History,
    random: &mut Random,
    run: &Run,
    counts: &Counts,
) {
    loop {
        let mode = random_mode(random);
        // One operation in eight locks several keys, in any mode.
        let multi_key = random.one_in(8);
        let wanted = if multi_key { 2 + random.below(3) } else { 1 };
        let mut keys = BTreeSet::new();
        while (keys.len() as u64) < wanted {
            keys.insert(format!("k:{}", random.below(run.keys)));
        }
        let keys = Vec::from_iter(keys);
        let began = Instant::now();
        let guard = match acquire(locks, &keys, if run.wrong { Mode::Shared } else { mode }).await {
            Ok(guard) => guard,
            Err(error) => {
                assert!(error.is_busy(), "{error}");
                counts.busy.fetch_add(1, Ordering::Relaxed);
                continue;
            }
        };
        assert_eq!(guard.keys().len(), keys.len());
        let sections = enter(history, mode, &guard, began);
        for _ in 0..random.below(4) {
            tokio::task::yield_now().await;
        }
        if run.wrong {
            // Hold the lock longer, so that a few hundred operations produce every kind of
            // violation.
            tokio::time::sleep(Duration::from_millis(5)).await;
        } else if random.one_in(16) {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        // Record the final deadline, in case it has moved since the grant.
        let deadline = Instant::now() + guard.remaining();
        for section in &sections {
            section.set_deadline(deadline);
        }
        drop(sections);
        assert_eq!(guard.release().await, ReleaseOutcome::Released);
        counts.of(mode, multi_key).fetch_add(1, Ordering::Relaxed);
        return;
    }
}

/// The workload of each child process.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "entry point of a child process"]
async fn child_process_entry_point() {
    let Some(run) = Run::from_env() else { return };
    let run = Arc::new(run);
    // Use long timeouts, so that a busy machine is not mistaken for an unresponsive server.
    let builder = tests::managers::patient();
    let locks = builder.connect(&run.url).await.unwrap();
    let history = History::to_file(run.file.as_ref());
    let begun = Arc::new(AtomicU64::new(0));
    let counts = Arc::new(Counts::default());
    let tasks: Vec<_> = (0..TASKS)
        .map(|task| {
            let locks = locks.clone();
            let history = history.clone();
            let run = Arc::clone(&run);
            let begun = Arc::clone(&begun);
            let counts = Arc::clone(&counts);
            let mut random = Random::new(SEED, run.number * TASKS + task);
            tokio::spawn(async move {
                while begun.fetch_add(1, Ordering::Relaxed) < run.operations {
                    operate(&locks, &history, &mut random, &run, &counts).await;
                }
            })
        })
        .collect();
    for task in tasks {
        task.await.unwrap();
    }
    locks.shutdown(PATIENCE).await.unwrap();
    println!("counts {:?}", counts.list());
}

/// Runs `operations` operations in total on `keys` keys, and returns their history and counts.
async fn run_and_record(operations: u64, keys: u64, wrong: bool) -> (History, [u64; 5]) {
    let server = RedisServer::start().await;
    let dir = tests::temp_dir();
    let file = dir.path().join("history").to_str().unwrap().to_owned();
    let url = server.url();
    let operations = operations / PROCESSES;
    let run = |number| Run {
        url: url.clone(),
        file: file.clone(),
        number,
        operations,
        keys,
        wrong,
    };
    let children: Vec<_> = (0..PROCESSES).map(|number| run(number).start()).collect();
    let mut counts = [0; 5];
    for child in &children {
        assert!(
            child.wait(RUN_TIMEOUT).await.success(),
            "{:#?}",
            child.lines()
        );
        let line = child.wait_for_line("counts [").await;
        let (_, list) = line.split_once('[').unwrap();
        let list = list.trim_end_matches(']').split(", ");
        for (sum, count) in counts.iter_mut().zip(list) {
            *sum += count.parse::<u64>().unwrap();
        }
    }
    assert_eq!(server.keys("*").await, Vec::<String>::new());
    (History::load(file.as_ref()), counts)
}

/// Covers guarantee 1 (mutual exclusion).
#[tokio::test]
async fn mixed_operations_keep_mutual_exclusion() {
    let is_long = env::var("STRESS").is_ok_and(|value| value == "long");
    let operations = if is_long { 100_000 } else { 10_000 };
    let _busy = one_at_a_time().await;
    let began = Instant::now();
    let (history, counts) = run_and_record(operations, 40, false).await;
    let ran = began.elapsed();
    let granted: u64 = counts[..4].iter().sum();
    let named: Vec<_> = Counts::NAMES
        .iter()
        .zip(counts)
        .map(|(name, count)| format!("{count} {name}"))
        .collect();
    println!(
        "{granted} granted in {ran:.1?}: {}; {} sections",
        named.join(", "),
        history.len()
    );
    assert_eq!(granted, operations);
    assert!(
        counts[..4].iter().all(|count| *count > operations / 20),
        "{named:?}"
    );
    // Each operation records one section per key, and a multi-key operation has two to four keys.
    let sections = history.len() as u64;
    assert!(
        sections >= granted + counts[3] && sections <= granted + 3 * counts[3],
        "{sections}"
    );
    assert!(
        history
            .intervals()
            .iter()
            .all(|section| section.end < section.deadline),
        "a lease expired before its body ended"
    );
    history.assert_clean();
}

/// Negative control: every lock is acquired as `shared` but recorded in its intended mode, so the
/// check must find violations (guarantee 1).
#[tokio::test]
async fn history_check_detects_the_wrong_lock_mode() {
    let _busy = one_at_a_time().await;
    let (history, counts) = run_and_record(800, 4, true).await;
    let violations = history.violations();
    let exceeded_limits = violations
        .iter()
        .filter(|violation| matches!(violation, Violation::TooManyHolders { .. }))
        .count();
    let overlaps = violations.len() - exceeded_limits;
    println!(
        "{counts:?}: {overlaps} overlaps, {exceeded_limits} exceeded limits in {} sections",
        history.len()
    );
    assert!(
        overlaps > 0 && exceeded_limits > 0,
        "expected both kinds of violation, found {overlaps} overlaps and {exceeded_limits} exceeded limits"
    );
}
