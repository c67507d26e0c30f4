//! One run of one test, in a process of its own; and what each test costs and comes past without a mutant.

use std::collections::HashSet;
use std::ffi::OsStr;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Context as _, Result};
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, kill_process_group, waitid};

use crate::compile::Program;
use crate::journal::Outcome;
use crate::list::Id;

/// Tests of the repository's texts and of the harness.
const NOT_OF_THE_CRATES: [&str; 4] = ["harness_works::", "promises::", "readme::", "structure::"];

/// Tests that take more seconds of processor time are left out.
const MOST_COSTLY: f64 = 6.0;

/// Seconds of patience. The long one is more than the harness waits for anything.
const SHORT: f64 = 3.0;
const LONG: f64 = 15.0;

const NO_MUTANT: Id = 0;

/// In seconds.
#[derive(Clone, Copy)]
pub(crate) struct Time {
    pub(crate) wall: f64,
    pub(crate) processor: f64,
}

pub(crate) struct Test<'a> {
    program: &'a Program,
    /// With the name of the program in front.
    pub(crate) name: String,
    pub(crate) takes: Time,
    pub(crate) reaches: HashSet<Id>,
}

impl Test<'_> {
    /// A test has to fail twice, and to pass without the mutant in between: a machine can have a bad minute.
    pub(crate) fn against(&self, mutant: Id) -> Result<Outcome> {
        if self.with(mutant, SHORT)? == Outcome::Passed || self.with(NO_MUTANT, LONG)? != Outcome::Passed {
            return Ok(Outcome::Passed);
        }
        self.with(mutant, LONG)
    }

    /// It may take a few times as long as without a mutant, and `patience` seconds more.
    fn with(&self, mutant: Id, patience: f64) -> Result<Outcome> {
        let Time { wall, processor } = self.takes;
        let limit = Time { wall: 3.0 * wall + patience, processor: 4.0 * processor + patience / 8.0 };
        Ok(run(self.program, &self.name, ("MUTANT", mutant.to_string().as_ref()), limit)?.0)
    }
}

/// The chosen tests that pass without a mutant. Each is run for that once, or `again`.
pub(crate) fn survey(
    programs: &[Program],
    is_chosen: impl Fn(&str) -> bool,
    again: bool,
) -> Result<Vec<Test<'_>>> {
    let mut left = Vec::new();
    for program in programs {
        let listed = String::from_utf8(command(program, 60.0)?.arg("--list").output()?.stdout)?;
        let names = listed.lines().filter_map(|line| line.strip_suffix(": test"));
        let names = names.filter(|name| !NOT_OF_THE_CRATES.iter().any(|module| name.starts_with(module)));
        let names = names.map(|name| format!("{}::{name}", program.name));
        left.extend(names.filter(|name| is_chosen(name)).map(|name| (program, name)));
    }
    let (left, tests) = (Mutex::new(left), Mutex::new(Vec::new()));
    side_by_side(|| {
        let Some((program, name)) = left.lock().unwrap().pop() else { return Ok(false) };
        let test = surveyed(program, name, again)?;
        tests.lock().unwrap().extend(test.filter(|test| test.takes.processor <= MOST_COSTLY));
        Ok(true)
    })?;
    Ok(tests.into_inner().unwrap())
}

fn surveyed(program: &Program, name: String, again: bool) -> Result<Option<Test<'_>>> {
    let file = crate::output("known").join(&name);
    if again || !file.exists() {
        let reached = tempfile::NamedTempFile::new()?;
        let limit = Time { wall: 120.0, processor: 60.0 };
        let (outcome, takes) = run(program, &name, ("REACHED", reached.path().as_ref()), limit)?;
        if outcome != Outcome::Passed {
            eprintln!("left out, because it fails without a mutant: {name}");
            return Ok(None);
        }
        fs::write(&file, format!("{}\n{}\n{}", takes.wall, takes.processor, fs::read_to_string(reached)?))?;
    }
    let text = fs::read_to_string(file)?;
    let mut lines = text.lines();
    let mut seconds = || lines.next().unwrap_or_default().parse();
    let takes = Time { wall: seconds()?, processor: seconds()? };
    Ok(Some(Test { program, name, takes, reaches: lines.map(str::parse).collect::<Result<_, _>>()? }))
}

/// Calls `step` in many threads, in each until it returns `false`. Most tests wait most of the time.
pub(crate) fn side_by_side(step: impl Fn() -> Result<bool> + Sync) -> Result<()> {
    let work = || {
        while step()? {}
        Ok(())
    };
    thread::scope(|scope| {
        let threads: Vec<_> = (0..20 * processors()).map(|_| scope.spawn(work)).collect();
        threads.into_iter().try_for_each(|thread| thread.join().unwrap())
    })
}

fn processors() -> usize {
    thread::available_parallelism().map_or(1, usize::from)
}

/// Waits until few threads of the machine want to run.
fn wait_for_room() -> Result<()> {
    static DOOR: Mutex<()> = Mutex::new(());
    let _first = DOOR.lock();
    let most = 2 * processors() + 1;
    loop {
        thread::sleep(Duration::from_millis(5));
        let load = fs::read_to_string("/proc/loadavg")?;
        if load.split([' ', '/']).nth(3).context("the load")?.parse::<usize>()? <= most {
            return Ok(());
        }
    }
}

/// With limits: a mutant can loop, and allocate in that loop.
fn command(program: &Program, seconds: f64) -> Result<Command> {
    // The tests of a crate of macros need the compiler's libraries.
    static LIBRARIES: std::sync::LazyLock<Option<String>> = std::sync::LazyLock::new(|| {
        String::from_utf8(Command::new("rustc").args(["--print", "target-libdir"]).output().ok()?.stdout).ok()
    });
    let mut command = Command::new("sh");
    let limits = format!("ulimit -c 0; ulimit -t {}; ulimit -d 4000000; exec \"$0\" \"$@\"", seconds.ceil());
    command.args(["-c", &limits]).arg(&program.path).current_dir(&program.package);
    command.env("LD_LIBRARY_PATH", LIBRARIES.as_ref().context("no rustc")?.trim());
    command.env("CARGO_MANIFEST_DIR", &program.package).env("RUST_BACKTRACE", "0");
    Ok(command)
}

/// Also those that have left the group of their test. They have inherited its folder.
fn kill_descendants(folder: &Path) -> Result<()> {
    let inherited = format!("TMPDIR={}\0", folder.display());
    for process in fs::read_dir("/proc")?.flatten() {
        if let Some(pid) = process.file_name().to_str().and_then(|name| Pid::from_raw(name.parse().ok()?))
            && fs::read_to_string(process.path().join("environ")).is_ok_and(|all| all.contains(&inherited))
        {
            kill_process(pid, Signal::KILL).ok();
        }
    }
    Ok(())
}

fn run(program: &Program, name: &str, variable: (&str, &OsStr), limit: Time) -> Result<(Outcome, Time)> {
    wait_for_room()?;
    let folder = tempfile::tempdir()?;
    let began = Instant::now();
    let mut child = command(program, limit.processor)?
        .args(["--exact", &name[program.name.len() + "::".len()..]])
        .envs([variable, ("TMPDIR", folder.path().as_ref())])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .process_group(0)
        .spawn()?;
    let pid = Pid::from_child(&child);
    // Not reaped yet, so that its times can be read and its id is still ours.
    let has_ended = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    while waitid(WaitId::Pid(pid), has_ended)?.is_none() && began.elapsed().as_secs_f64() < limit.wall {
        thread::sleep(Duration::from_millis(10) + began.elapsed() / 20);
    }
    // Its own and those of its children, in hundredths of a second: see proc_pid_stat(5).
    let status = fs::read_to_string(format!("/proc/{}/stat", child.id()))?;
    let ticks: f64 = status.split(' ').skip(13).take(4).map(str::parse::<f64>).sum::<Result<_, _>>()?;
    // Its servers too.
    kill_process_group(pid, Signal::KILL)?;
    let outcome = match child.wait()? {
        ended if ended.success() => Outcome::Passed,
        ended if ended.signal() == Some(Signal::KILL.as_raw()) => Outcome::Endless,
        _ => Outcome::Failed,
    };
    if outcome != Outcome::Passed {
        kill_descendants(folder.path())?;
    }
    Ok((outcome, Time { wall: began.elapsed().as_secs_f64(), processor: ticks / 100.0 }))
}
