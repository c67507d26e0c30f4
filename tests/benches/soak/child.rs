//! A child process: its arguments, its tasks and its shutdown.

use std::env;
use std::io;
use std::panic;
use std::process::{self, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use metrics_util::debugging::{DebuggingRecorder, Snapshotter};
use tests::call_log::CallLog;
use tests::history::History;
use tests::process::Process;
use tests::random::Random;
use tokio::sync::mpsc;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::sleep;

use crate::contests::{Contest, Kind};
use crate::database::Database;
use crate::network::AddressMap;
use crate::tally::Tally;
use crate::topology::Topology;
use crate::{Scale, fleet, hand_off, naive, rivals, stopped_work, workload};

const CONFIG_VARIABLE: &str = "LOCK_RUNTIME_SOAK";
/// The line that a child prints after a clean shutdown.
pub(crate) const SHUTDOWN_COMPLETE: &str = "all done";
/// Commands from the parent. `REDUCED_RATE` makes the tasks pause for up to 1.5 s between calls,
/// and `FULL_RATE` restores the normal rate.
pub(crate) const REDUCED_RATE: &str = "reduced rate";
pub(crate) const FULL_RATE: &str = "full rate";
/// How often a child prints its counts.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// The lock implementation that a child uses: this library (`Product`) or the negative control.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Lock {
    Product,
    /// A deliberately broken lock, which shows that the checks detect violations.
    Control,
}

/// A child's parameters, passed as a space-separated list in [`CONFIG_VARIABLE`].
pub(crate) struct ChildConfig {
    pub(crate) lock: Lock,
    pub(crate) topology: Topology,
    pub(crate) scale: Scale,
    pub(crate) url: String,
    pub(crate) proxies: AddressMap,
    pub(crate) seed: u64,
    /// The child's ID, which is unique within a run. A child that replaces a killed one gets a new
    /// ID.
    pub(crate) number: u64,
    /// The URL of the database that rejects stale fencing tokens.
    pub(crate) database: String,
    pub(crate) file: String,
}

impl ChildConfig {
    pub(crate) fn from_env() -> Option<Self> {
        let words = env::var(CONFIG_VARIABLE).ok()?;
        let words: Vec<&str> = words.splitn(11, ' ').collect();
        let [
            lock,
            topology,
            tasks,
            keys,
            stops_work,
            url,
            proxies,
            seed,
            number,
            database,
            file,
        ] = words[..]
        else {
            panic!("{words:?}")
        };
        let count = |word: &str| word.parse().expect("the parent passes valid arguments");
        Some(Self {
            lock: if lock == "control" {
                Lock::Control
            } else {
                Lock::Product
            },
            topology: Topology::parse(topology).expect("the parent passes valid arguments"),
            scale: Scale {
                tasks: count(tasks),
                keys: count(keys),
                stops_work: stops_work == "true",
            },
            url: url.into(),
            proxies: AddressMap::parse(proxies).expect("the parent passes valid arguments"),
            seed: count(seed),
            number: count(number),
            database: database.into(),
            file: file.into(),
        })
    }

    /// Runs this executable as a child with these parameters.
    pub(crate) fn start(&self) -> Process {
        let Self {
            lock,
            topology,
            scale:
                Scale {
                    tasks,
                    keys,
                    stops_work,
                },
            url,
            proxies,
            seed,
            number,
            database,
            file,
        } = self;
        let lock = if *lock == Lock::Control {
            "control"
        } else {
            "product"
        };
        let topology = topology.name();
        let program = env::current_exe().expect("the path of this program is available");
        let mut command = Command::new(program);
        command
            .env(
                CONFIG_VARIABLE,
                format!("{lock} {topology} {tasks} {keys} {stops_work} {url} {proxies} {seed} {number} {database} {file}"),
            )
            .stderr(Stdio::inherit());
        Process::spawn_interactive(&mut command).expect("the child process starts")
    }

    /// The main function of a child. Returns after the parent sends `end` or exits.
    pub(crate) async fn run(self) {
        exit_on_panic();
        let metrics = record_metrics();
        let tally = Arc::<Tally>::default();
        let stopping = Arc::<AtomicBool>::default();
        let mut tasks = JoinSet::new();
        let mut managers = Vec::new();
        let mut workers = self
            .workers(&tally, &stopping, Database::connect(&self.database).await)
            .peekable();
        let spare = workers
            .peek()
            .expect("a child has at least one task")
            .clone();
        let mut watchdog = JoinSet::new();
        match (self.lock, self.topology) {
            (lock, topology) if lock == Lock::Product || self.scale.stops_work => {
                let locks =
                    workload::connect(&self.url, &self.proxies, self.number, topology.replicas())
                        .await;
                lock_runtime::set_global_manager(locks.clone()).expect("a child has one manager");
                if lock == Lock::Product {
                    workers.for_each(|worker| {
                        drop(tasks.spawn(workload::work(worker, locks.clone())));
                    });
                }
                if self.scale.stops_work {
                    stopped_work::spawn(&mut tasks, &spare, &locks, lock);
                }
                watchdog.spawn(workload::watch_for_stalls(
                    spare.calls.clone(),
                    locks.clone(),
                ));
                managers.push(locks);
            }
            (_, Topology::Single) => {
                workers.for_each(|worker| drop(tasks.spawn(naive::work(worker, self.url.clone()))));
            }
            (_, topology) => {
                let rivals = rivals::connect(&self.url, &self.proxies, self.number, topology).await;
                workers.for_each(|worker| drop(tasks.spawn(rivals::work(worker, rivals.clone()))));
                managers.extend(rivals);
            }
        }
        let (sender, mut commands) = mpsc::unbounded_channel();
        spawn_blocking(move || {
            let lines = io::stdin().lines().map_while(Result::ok);
            lines
                .take_while(|line| line != "end")
                .try_for_each(|line| sender.send(line))
        });
        loop {
            println!("{}", tally.counts());
            tokio::select! {
                command = commands.recv() => match command {
                    Some(command) if command == REDUCED_RATE || command == FULL_RATE => {
                        spare.is_rate_reduced.store(command == REDUCED_RATE, Ordering::Relaxed);
                    }
                    Some(command) => drop(tasks.spawn(hand_off::execute(spare.clone(), command))),
                    None => break,
                },
                () = sleep(REPORT_INTERVAL) => tally.add_metrics(&metrics),
            }
        }
        stopping.store(true, Ordering::Relaxed);
        tasks.join_all().await;
        watchdog.shutdown().await;
        for locks in managers {
            let finished = locks.shutdown(tests::PATIENCE + workload::LAST_TTL).await;
            finished.expect("pending releases finish in time");
        }
        tally.add_metrics(&metrics);
        println!("{}\n{SHUTDOWN_COMPLETE}", tally.counts());
    }

    fn workers(
        &self,
        tally: &Arc<Tally>,
        stopping: &Arc<AtomicBool>,
        database: Database,
    ) -> impl Iterator<Item = Worker> {
        let history = History::to_file(self.file.as_ref());
        let calls = CallLog::open(&fleet::call_log_file(&self.file), self.number);
        let is_rate_reduced = Arc::default();
        (0..self.scale.tasks).map(move |task| {
            let number = 1 + self.number * self.scale.tasks + task;
            Worker {
                number,
                random: Random::new(self.seed, number),
                history: history.clone(),
                calls: calls.clone(),
                tally: Arc::clone(tally),
                topology: self.topology,
                keys: self.scale.keys,
                contest: Contest::of_task(task, self.topology),
                database: database.clone(),
                stopping: Arc::clone(stopping),
                is_rate_reduced: Arc::clone(&is_rate_reduced),
            }
        })
    }
}

/// Exits the process on a panic in any thread. A panic means that a task found a violated
/// guarantee, or that the library panicked.
fn exit_on_panic() {
    let print = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        print(info);
        process::exit(101);
    }));
}

fn record_metrics() -> Snapshotter {
    let recorder = DebuggingRecorder::new();
    let metrics = recorder.snapshotter();
    recorder
        .install()
        .expect("no other metrics recorder is installed");
    metrics
}

/// The state of one task in a child.
#[derive(Clone)]
pub(crate) struct Worker {
    /// The task's ID, which is unique across all children of the run.
    pub(crate) number: u64,
    pub(crate) random: Random,
    pub(crate) history: History,
    pub(crate) calls: CallLog,
    pub(crate) tally: Arc<Tally>,
    pub(crate) topology: Topology,
    /// The number of distinct keys that random calls choose from.
    pub(crate) keys: u64,
    /// The contended lock that this task requests in a loop, competing with the other processes.
    /// `None` if the task makes random calls instead.
    pub(crate) contest: Option<Contest>,
    pub(crate) database: Database,
    stopping: Arc<AtomicBool>,
    is_rate_reduced: Arc<AtomicBool>,
}

impl Worker {
    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Relaxed)
    }

    /// Pauses before the next call.
    pub(crate) async fn pause_between_calls(&mut self) {
        if self.is_rate_reduced.load(Ordering::Relaxed) {
            sleep(self.random.millis(0, 1_500)).await;
        } else if self
            .contest
            .is_none_or(|contest| contest.kind != Kind::Plain)
        {
            sleep(self.random.millis(0, 10)).await;
        }
    }

    /// Returns a random duration for a body. One in 64 is longer than `ttl`.
    pub(crate) fn length(&mut self, ttl: Duration) -> Duration {
        match self.random.below(64) {
            0 => ttl + self.random.millis(20, 200),
            1..4 => ttl / 2 + self.random.millis(0, 100),
            _ => self.random.millis(0, 8),
        }
    }
}
