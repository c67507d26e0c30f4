//! Measures one uncontended call with callgrind, whose counts do not depend on the load of the
//! machine. Needs `valgrind`.
//!
//! `cargo bench -p benches --bench cycle` counts the instructions of a cycle (acquire, run an empty
//! body, release) on the in-memory backend, and compares them with `RECORDED`. Update `RECORDED`
//! when a change moves them on purpose.
//!
//! `cargo bench -p benches --bench cycle --profile dev -- --call-path` counts the source files and
//! functions of the runtime that one call to a Redis server executes.
//!
//! For details, run `callgrind_annotate --inclusive=yes FILE` on the profiles that it names.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::Duration;
use std::{env, fs};

use lock_runtime::{Key, LockError, LockManager, OnDrop, redis_lock};
use tests::measure::Table;
use tests::server::RedisServer;
use tokio::runtime::{Builder, Runtime};

type Result<T = (), E = Box<dyn Error>> = std::result::Result<T, E>;

/// The last recorded instruction counts per acquire-and-release cycle, measured with rustc 1.100,
/// x86-64, glibc 2.36, the `metrics` feature enabled and no metrics recorder installed.
const RECORDED: [(Cycle, u64); 4] = [
    (Cycle::Attribute, 12_836),
    (Cycle::Background, 12_055),
    (Cycle::Guard, 10_860),
    (Cycle::Layer, 18_324),
];
/// The number of acquire-and-release cycles to measure. It is large enough to average out the
/// growth of the in-memory backend's hash tables.
const CYCLES: u64 = 10_000;
/// The instruction count of a separate run with this many acquire-and-release cycles is subtracted
/// from the result, to exclude start-up costs.
const WARM_UP: u64 = 1_000;
const TTL: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, PartialEq)]
enum Cycle {
    Attribute,
    Background,
    Guard,
    Layer,
}

impl Cycle {
    fn name(self) -> &'static str {
        match self {
            Self::Attribute => "attribute",
            Self::Background => "attribute, release = background",
            Self::Guard => "guard API",
            Self::Layer => "attribute, in a request under the layer",
        }
    }
}

#[redis_lock(key = "order:<order_id>", ttl = "30s", manager = locks)]
async fn pay_order(locks: &LockManager, order_id: u64) -> Result<u64, LockError> {
    Ok(order_id)
}

#[redis_lock(key = "order:<order_id>", ttl = "30s", manager = locks, release = background)]
async fn pay_order_in_background(locks: &LockManager, order_id: u64) -> Result<u64, LockError> {
    Ok(order_id)
}

async fn run_cycles(cycle: Cycle, cycles: u64) -> Result<(), LockError> {
    let locks = LockManager::in_memory();
    let layer = locks.layer().finish_on_cancel().give_up_after(TTL);
    for order_id in 0..cycles {
        match cycle {
            Cycle::Attribute => drop(pay_order(&locks, order_id).await?),
            Cycle::Background => drop(pay_order_in_background(&locks, order_id).await?),
            Cycle::Guard => {
                let guard = locks
                    .lock(Key::verbatim(format!("order:{order_id}")), TTL)
                    .acquire(OnDrop::Release)
                    .await?;
                guard.release().await;
            }
            Cycle::Layer => {
                let locks = locks.clone();
                let handler = async move { pay_order(&locks, order_id).await };
                layer.protect(handler).await?;
            }
        }
    }
    Ok(())
}

/// Runs this program under callgrind and returns the number of instructions.
fn callgrind(profile: &Path, options: &[&str], args: &[&str]) -> Result<u64> {
    let mut command = Command::new("valgrind");
    command
        .arg("--tool=callgrind")
        .arg(format!("--callgrind-out-file={}", profile.display()));
    command.args(options).arg(env::current_exe()?).args(args);
    let output = command
        .output()
        .map_err(|error| format!("cannot start valgrind ({error}); is it installed?"))?;
    let log = String::from_utf8_lossy(&output.stderr);
    let collected = log
        .lines()
        .find_map(|line| line.split_once("Collected :")?.1.trim().parse().ok());
    Ok(collected
        .filter(|_| output.status.success())
        .ok_or_else(|| format!("callgrind failed:\n{log}"))?)
}

fn profile_path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("cycle.{name}.callgrind"))
}

fn count_instructions() -> Result {
    let mut table = Table::new(["cycle", "instructions", "recorded", "ratio"]);
    for (number, (cycle, recorded)) in RECORDED.into_iter().enumerate() {
        let profile = profile_path(&number.to_string());
        let count = |cycles: u64| {
            callgrind(
                &profile,
                &[],
                &["--cycles", cycle.name(), &cycles.to_string()],
            )
        };
        let warm_up = count(WARM_UP)?;
        let instructions = (count(WARM_UP + CYCLES)? - warm_up) / CYCLES;
        #[allow(clippy::cast_precision_loss, reason = "the counts are small")]
        let ratio = instructions as f64 / recorded as f64;
        table.row([
            cycle.name(),
            &instructions.to_string(),
            &recorded.to_string(),
            &format!("{ratio:.3}"),
        ]);
    }
    println!(
        "{}\nProfiles: {}",
        table.markdown(),
        profile_path("*").display()
    );
    Ok(())
}

/// Connects, warms up, and makes the call that `count_call_path` measures.
fn call_server(url: &str) -> Result {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let locks = runtime.block_on(tests::managers::patient().connect(url))?;
    for order_id in 0..3 {
        runtime.block_on(pay_order(&locks, order_id))?;
    }
    measured_call(&runtime, &locks)
}

/// Makes the measured call. Callgrind collects data only while this function runs, which includes
/// the Redis connection's task, because that task runs on the same thread.
#[inline(never)]
fn measured_call(runtime: &Runtime, locks: &LockManager) -> Result {
    runtime.block_on(pay_order(locks, 3))?;
    Ok(())
}

fn count_call_path() -> Result {
    if !cfg!(debug_assertions) {
        return Err(
            "--call-path needs `--profile dev`, because an optimized build inlines functions"
                .into(),
        );
    }
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let server = runtime.block_on(RedisServer::start());
    let profile = profile_path("call-path");
    let options = [
        "--toggle-collect=*::measured_call",
        "--compress-strings=no",
        "--separate-recs=1",
    ];
    callgrind(&profile, &options, &["--call", &server.url()])?;

    // In the profile, `fl=` names the source file of the `fn=` entries that follow it.
    let text = fs::read_to_string(&profile)?;
    let mut files = BTreeMap::<&str, BTreeSet<&str>>::new();
    let mut current = None;
    for line in text.lines() {
        if let Some(path) = line.strip_prefix("fl=") {
            current = path.split_once("lock-runtime/src/").map(|(_, file)| file);
        } else if let (Some(function), Some(file)) = (line.strip_prefix("fn="), current) {
            files.entry(file).or_default().insert(function);
        }
    }
    if files.is_empty() {
        return Err(format!(
            "{} names no runtime source file; is debug information disabled?",
            profile.display()
        )
        .into());
    }
    let mut table = Table::new(["file", "functions"]);
    for (file, functions) in &files {
        table.row([*file, &functions.len().to_string()]);
    }
    let functions: Vec<_> = files.values().flatten().collect();
    let closures = functions
        .iter()
        .filter(|name| name.contains("{{closure}}") || name.contains("{closure"))
        .count();
    println!("{}", table.markdown());
    println!(
        "One uncontended call executes {} named functions and {closures} closures or async bodies in {} files.",
        functions.len() - closures,
        files.len()
    );
    println!("Profile: {}", profile.display());
    Ok(())
}

fn run(args: &[&str]) -> Result {
    match *args {
        [] => count_instructions(),
        ["--call-path"] => count_call_path(),
        // `--call` and `--cycles` are internal: this program passes them when it starts itself
        // under callgrind.
        ["--call", url] => call_server(url),
        ["--cycles", name, cycles] => {
            let (cycle, _) = RECORDED
                .iter()
                .find(|(cycle, _)| cycle.name() == name)
                .ok_or("unknown cycle")?;
            Ok(Builder::new_current_thread()
                .build()?
                .block_on(run_cycles(*cycle, cycles.parse()?))?)
        }
        _ => Err("usage: cycle [--call-path]".into()),
    }
}

fn main() -> ExitCode {
    // Cargo passes `--bench` to every benchmark.
    let args: Vec<_> = env::args().skip(1).filter(|arg| arg != "--bench").collect();
    match run(&args.iter().map(String::as_str).collect::<Vec<_>>()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}
