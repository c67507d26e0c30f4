//! Soak test: four processes acquire locks under injected faults, and the parent checks the history
//! of their critical sections for violations. A negative control then repeats the run with a broken
//! lock, to show that this check can fail. Before both runs, each of the other checks must detect
//! an injected bug.
//!
//! ```text
//! cargo bench -p benches --bench soak -- --seconds 60
//! ```
//!
//! `--topology sentinel`, `cluster`, `resharding` and `quorum` use several servers, with the faults
//! and the negative control of that topology. `--seconds 1800` runs for half an hour. A single
//! server keeps acknowledged writes across kill -9 (`appendfsync always`).
//!
//! The check for a full lease (guarantee 12) does not trust the deadline that the library reports.
//! While a body runs, no conflicting body may start until the ttl, minus the clock drift margin,
//! has elapsed since the first body's call began.
//!
//! For each lock mode (plain, fenced, shared and so on), all processes compete for at least one
//! lock. The run fails if a mode had no waiters. Except on a quorum, it also fails if no waiter of
//! a mode was seen to acquire its lock through the wait queue in Redis.
//!
//! After every eighth fault and after the last, Redis must serve 90% of each process's calls again
//! within 30 s.
//!
//! A quiet period, in which no faults are injected, follows every 32nd fault and the last. During
//! that period, no call may fail with `Busy` or be delayed while its keys are free.
//! [`tests::bystanders`] has the exact rules of these "bystander checks".
//!
//! `--stopped-work` adds tasks that drop default calls and guards midway. See [`stopped_work`].
//!
//! For a given commit, the faults depend only on the seed, which is printed first. `--seed` replays
//! them, and `--verbose` prints each one. `--only 'black hole,reset'` selects the kinds of faults
//! whose names contain one of these texts.
//!
//! The program fails on a violated guarantee, an empty history, or a negative control without
//! violations. A run of 600 s or more also fails if it lacks a kind of fault. The program prints the
//! path of the history at the end, even after a failure, and `--check FILE` checks that file again.

use std::collections::hash_map::RandomState;
use std::env;
use std::hash::{BuildHasher as _, Hasher as _};
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use child::{ChildConfig, Lock};
use tokio::task::{LocalSet, spawn_local};
use topology::Topology;

mod calls;
mod child;
mod claims;
mod contention;
mod contests;
mod database;
mod faults;
mod fleet;
mod hand_off;
mod injected_bugs;
mod moves;
mod naive;
mod network;
mod recovery;
mod report;
mod rivals;
mod servers;
mod stopped_work;
mod tally;
mod topology;
mod workload;

const CHILDREN: usize = 4;
/// A run of this length must contain every kind of fault. That takes less than half as long.
const COMPLETE_RUN: Duration = Duration::from_mins(10);

/// The size of the workload.
#[derive(Clone, Copy)]
struct Scale {
    /// The number of tasks in each child.
    tasks: u64,
    keys: u64,
    /// Each child also runs the tasks of [`stopped_work`].
    stops_work: bool,
}

impl Scale {
    const PRODUCT: Self = Self {
        tasks: 64,
        keys: 192,
        stops_work: false,
    };
    /// The workload of the negative control. It has few keys, so that its broken lock causes a
    /// violation within a few seconds.
    const CONTROL: Self = Self {
        tasks: 16,
        keys: 8,
        stops_work: false,
    };
}

struct Options {
    seconds: u64,
    seed: u64,
    verbose: bool,
    topology: Topology,
    scale: Scale,
    /// Parts of the names of the faults to inject, separated by commas.
    only: Option<String>,
}

impl Options {
    fn parse(args: &[String]) -> Option<Self> {
        // `RandomState` is the source of randomness. The seed has at most nine digits, so that it
        // is easy to type.
        let seed = RandomState::new().build_hasher().finish() % 1_000_000_000;
        let mut options = Self {
            seconds: 60,
            seed,
            verbose: false,
            topology: Topology::Single,
            scale: Scale::PRODUCT,
            only: None,
        };
        let mut words = args.iter();
        while let Some(word) = words.next() {
            match word.as_str() {
                "--seconds" => {
                    options.seconds = words.next()?.parse().ok().filter(|seconds| *seconds > 0)?;
                }
                "--seed" => options.seed = words.next()?.parse().ok()?,
                "--topology" => options.topology = Topology::parse(words.next()?)?,
                "--tasks" => {
                    options.scale.tasks = words.next()?.parse().ok().filter(|tasks| *tasks > 0)?;
                }
                "--keys" => {
                    options.scale.keys = words.next()?.parse().ok().filter(|keys| *keys > 1)?;
                }
                "--only" => options.only = Some(words.next()?.clone()),
                "--stopped-work" => options.scale.stops_work = true,
                "--verbose" => options.verbose = true,
                _ => return None,
            }
        }
        let has_faults = faults::kinds(&options).next().is_some();
        has_faults.then_some(options)
    }

    fn length(&self) -> Duration {
        Duration::from_secs(self.seconds)
    }

    fn replay(&self) -> String {
        let Self {
            seconds,
            seed,
            topology,
            scale:
                Scale {
                    tasks,
                    keys,
                    stops_work,
                },
            only,
            ..
        } = self;
        let only = only.as_ref().map(|only| format!(" --only '{only}'"));
        format!(
            "cargo bench -p benches --bench soak -- --topology {} --seconds {seconds} --seed {seed} --tasks {tasks} \
             --keys {keys} --verbose{}{}",
            topology.name(),
            if *stops_work { " --stopped-work" } else { "" },
            only.unwrap_or_default()
        )
    }
}

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn main() -> ExitCode {
    if let Some(config) = ChildConfig::from_env() {
        config.run().await;
        return ExitCode::SUCCESS;
    }
    // Cargo passes `--bench` to every benchmark.
    let args: Vec<String> = env::args().skip(1).filter(|arg| arg != "--bench").collect();
    if let [option, file] = &args[..]
        && option == "--check"
    {
        return if report::check(file) {
            ExitCode::SUCCESS
        } else {
            ExitCode::FAILURE
        };
    }
    let Some(options) = Options::parse(&args) else {
        let Scale { tasks, keys, .. } = Scale::PRODUCT;
        eprintln!(
            "options: --topology single|sentinel|cluster|resharding|quorum, --seconds N (60), --seed N (random), --tasks N (per \
             process, {tasks}), --keys N ({keys}), --only FAULT,FAULT, --stopped-work, --verbose; or --check FILE"
        );
        return ExitCode::from(2);
    };
    println!(
        "soak: {}, {} s with seed {}",
        options.topology.name(),
        options.seconds,
        options.seed
    );
    let replay = options.replay();
    let topology = options.topology;
    // Run in a separate task, so that a panic is caught here.
    let soaked = LocalSet::new()
        .run_until(async { spawn_local(soak(options)).await })
        .await;
    if matches!(soaked, Ok(true)) {
        return ExitCode::SUCCESS;
    }
    eprintln!("\nFAILED. To replay the same faults:\n    {replay}");
    let file = fleet::history_file(Lock::Product, topology);
    // Check the saved history here only after a panic. Otherwise `soak` has already checked it.
    if soaked.is_err() && Path::new(&file).exists() {
        println!("\nHistory saved to {file}");
        report::check(&file);
    }
    ExitCode::FAILURE
}

/// Runs the whole soak test. Returns `true` if the library's run had no violations and exercised
/// every required event, and the negative control had violations.
async fn soak(options: Options) -> bool {
    let Options { seed, topology, .. } = options;
    let planted = injected_bugs::run(seed).await;
    let product = fleet::run(Lock::Product, &options, faults::schedule(&options)).await;
    println!("seed {seed}");
    let broken = report::print(&product);
    let mut missing = report::missing(&product);
    if options.length() >= COMPLETE_RUN {
        let absent = faults::kinds(&options).filter(|kind| product.faults.get(kind) == 0);
        missing.extend(absent.map(|kind| format!("fault of the kind {kind:?}")));
    }
    let control = Options {
        scale: Scale {
            stops_work: options.scale.stops_work,
            ..Scale::CONTROL
        },
        ..options
    };
    let control = fleet::run(Lock::Control, &control, faults::for_control(topology)).await;
    let seen = report::print(&control);
    println!("{planted}");
    println!(
        "\nHistory saved to {}",
        fleet::history_file(Lock::Product, topology)
    );
    if broken > 0 {
        report::print_part(&product.history);
    }
    missing.extend((seen == 0).then(|| "violation in the negative control".to_owned()));
    for what in &missing {
        println!("Inconclusive: the run contained no {what}.");
    }
    broken == 0 && missing.is_empty()
}
