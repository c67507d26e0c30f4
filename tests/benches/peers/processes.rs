//! Tasks in several processes competing for one lock.

use std::time::{Duration, Instant};

use tests::clock;
use tests::measure::{Sample, Table};
use tests::monitor::{Executed, Monitor};
use tests::process::Process;

use crate::Bench;
use crate::children::{self, Part};
use crate::contenders::{Contender, Key, TunedRslock};
use crate::contest::{Course, End, Work, contest, round_trip};
use crate::report::Report;
use crate::runtimes::Flavour;
use crate::turns::{Entrant, take_turns};

pub(crate) const PART: &str = "processes";
const ROUNDS: usize = 3;
const PROCESSES: usize = 4;
const TASKS: usize = 4;
const HOLDS: usize = 20;
/// The duration of the run that counts commands and each process's acquisitions.
const WINDOW: Duration = Duration::from_secs(2);
/// The timeout for a child process, which is far longer than any contender needs.
const PATIENCE: Duration = Duration::from_mins(2);

/// Several processes with the same workload.
#[derive(Clone, Copy)]
pub(crate) struct Crowd {
    pub(crate) processes: usize,
    pub(crate) work: Work,
    pub(crate) until: Until,
}

/// When the processes stop.
#[derive(Clone, Copy)]
pub(crate) enum Until {
    Holds(usize),
    Over(Duration),
}

impl Crowd {
    fn ordinary(until: Until) -> Self {
        Self {
            processes: PROCESSES,
            work: Work::ordinary(TASKS),
            until,
        }
    }

    /// Returns the arguments that [`child`] parses.
    fn words(self) -> [String; 6] {
        let Work {
            tasks,
            hold,
            is_exact,
            think,
        } = self.work;
        let (kind, end) = match self.until {
            Until::Holds(holds) => ("holds", holds.to_string()),
            Until::Over(window) => ("ms", window.as_millis().to_string()),
        };
        [
            tasks.to_string(),
            hold.to_string(),
            think.to_string(),
            kind.into(),
            end,
            is_exact.to_string(),
        ]
    }
}

/// A competing process. It starts at the time that the parent sends.
pub(crate) async fn child<C: Contender>(part: Part) {
    let mut contender = C::connect(&part.place).await.expect("a contender connects");
    contender
        .cycle(&Key::new(1_000 + u64::from(std::process::id())))
        .await
        .expect("a lock of one's own is free");
    println!("ready");
    let Some(start) = children::hear()
        .await
        .and_then(|line| line.parse::<u64>().ok())
    else {
        return;
    };
    tokio::time::sleep(Duration::from_nanos(start.saturating_sub(clock::now_ns()))).await;
    let work = Work {
        tasks: part.word(0),
        hold: part.word(1),
        think: part.word(2),
        is_exact: part.word(5),
    };
    let end = match &*part.word::<String>(3) {
        "ms" => End::At(Instant::now() + Duration::from_millis(part.word(4))),
        _ => End::Holds(part.word(4)),
    };
    let began = clock::now_ns();
    let course = contest(&contender, &Key::new(1), work, end).await;
    let ended = clock::now_ns();
    let waits: Vec<String> = course
        .waits
        .numbers()
        .iter()
        .map(|wait| format!("{wait:.3}"))
        .collect();
    let Course {
        held,
        failed,
        in_time,
        ..
    } = course;
    println!(
        "done {began} {ended} {held} {failed} {in_time} {}",
        waits.join(" ")
    );
}

/// The combined result of the processes.
#[derive(Default)]
pub(crate) struct Together {
    pub(crate) course: Course,
    /// The number of acquisitions that each process made while all processes were competing.
    pub(crate) shares: Vec<usize>,
}

impl Together {
    pub(crate) fn largest_over_smallest(&self) -> f64 {
        let most = self.shares.iter().max();
        let least = self.shares.iter().min();
        most.copied().unwrap_or(0) as f64 / least.copied().unwrap_or(0) as f64
    }
}

/// Runs the processes with a common start time.
pub(crate) async fn compete(
    bench: &Bench,
    flavour: Flavour,
    contender: &str,
    crowd: Crowd,
) -> Together {
    let start = || children::start(PART, flavour, contender, &bench.place, &crowd.words());
    let children: Vec<Process> = (0..crowd.processes).map(|_| start()).collect();
    for child in &children {
        child.wait_for_line("ready").await;
    }
    let together = clock::now_ns() + 50_000_000 + 1_000_000 * crowd.processes as u64;
    for child in &children {
        child.write_line(&together.to_string());
    }
    let mut all = Together::default();
    let mut began = u64::MAX;
    let mut ended = 0;
    for child in &children {
        assert!(
            child.wait(PATIENCE).await.success(),
            "a process of {contender} failed"
        );
        let line = child.wait_for_line("done ").await;
        let told = Told::read(&line)
            .unwrap_or_else(|| panic!("a process of {contender} printed {line:?}"));
        began = began.min(told.began);
        ended = ended.max(told.ended);
        all.course.held += told.course.held;
        all.course.failed += told.course.failed;
        all.course
            .waits
            .extend(told.course.waits.numbers().iter().copied());
        all.course.in_time += told.course.in_time;
        all.shares.push(told.course.in_time);
    }
    all.course.wall = Duration::from_nanos(ended.saturating_sub(began)).as_secs_f64();
    all
}

/// The result that a child process prints.
struct Told {
    began: u64,
    ended: u64,
    course: Course,
}

impl Told {
    fn read(line: &str) -> Option<Self> {
        let mut words = line.split_whitespace().skip(1);
        let began = words.next()?.parse().ok()?;
        let ended = words.next()?.parse().ok()?;
        let held = words.next()?.parse().ok()?;
        let failed = words.next()?.parse().ok()?;
        let in_time = words.next()?.parse().ok()?;
        let waits = words
            .map(|word| word.parse().ok())
            .collect::<Option<Sample>>()?;
        Some(Self {
            began,
            ended,
            course: Course {
                waits,
                held,
                failed,
                in_time,
                ..Course::default()
            },
        })
    }
}

struct Turn {
    together: Together,
    /// The round-trip time just before the run, in seconds.
    round_trip: f64,
}

/// The result of a run in which the processes compete for a fixed duration.
pub(crate) struct Window {
    pub(crate) together: Together,
    /// Commands per acquisition.
    pub(crate) commands: f64,
}

struct Measured {
    entrants: Vec<Entrant<Turn>>,
    windows: Vec<Window>,
}

async fn measure(bench: Bench, flavour: Flavour) -> Measured {
    let each = bench.scaled(HOLDS);
    let crowd = Crowd::ordinary(Until::Holds(each));
    let over = bench.window(WINDOW);
    let mut entrants = Vec::new();
    let mut windows = Vec::new();
    let tuned = (!bench.quick).then_some(TunedRslock::NAME);
    for &name in bench.contenders().iter().chain(&tuned) {
        windows.push(window(&bench, flavour, name, Crowd::ordinary(Until::Over(over))).await);
        let bench = bench.clone();
        entrants.push(Entrant::new(name, move || {
            let bench = bench.clone();
            async move {
                let round_trip = round_trip(&mut bench.connection().await).await;
                Turn {
                    together: compete(&bench, flavour, name, crowd).await,
                    round_trip,
                }
            }
        }));
    }
    take_turns(&mut entrants, bench.rounds(ROUNDS)).await;
    Measured { entrants, windows }
}

/// Runs the processes and counts their commands.
pub(crate) async fn window(bench: &Bench, flavour: Flavour, name: &str, crowd: Crowd) -> Window {
    let monitor = Monitor::attach(&bench.server);
    let together = compete(bench, flavour, name, crowd).await;
    let key = Key::new(1).name;
    // Exclude handshakes and warm-up cycles.
    let counts = |command: &Executed| {
        command.args.contains(&key)
            || command
                .args
                .iter()
                .any(|arg| arg.eq_ignore_ascii_case("TRACKING"))
    };
    let sent = monitor.wire().await.into_iter().filter(counts).count();
    let commands = sent as f64 / together.course.waits.len() as f64;
    Window { together, commands }
}

pub(crate) fn run(bench: &Bench, report: &mut Report) {
    println!("## {PROCESSES} processes with {TASKS} tasks each, competing for one lock\n");
    println!(
        "Each task acquires the lock {} times, holds it for 1 ms and pauses for 5 ms. Imbalance is the highest number of \
         acquisitions by one process divided by the lowest. It and the commands are counted in a separate timed run.\n",
        bench.scaled(HOLDS)
    );
    let mut table = Table::new([
        "contender",
        "runtime",
        "p50 wait, ms",
        "p99 wait, ms",
        "wall time, s",
        "wall time / minimum",
        "imbalance",
        "commands per acquisition",
        "failed",
    ]);
    for flavour in Flavour::ALL {
        let measured = flavour.run(measure(bench.by(flavour), flavour));
        for (entrant, window) in measured.entrants.iter().zip(&measured.windows) {
            table.row([
                entrant.name.to_owned(),
                flavour.name().to_owned(),
                entrant
                    .sample(|turn| turn.together.course.waits.median())
                    .spread(1),
                p99(entrant).spread(1),
                entrant.sample(|turn| turn.together.course.wall).spread(2),
                over_the_least(entrant).spread(2),
                format!("{:.2}", window.together.largest_over_smallest()),
                format!("{:.2}", window.commands),
                failed(entrant, window).to_string(),
            ]);
        }
        judge(flavour, &measured, report);
    }
    println!("{}", table.markdown());
}

fn p99(entrant: &Entrant<Turn>) -> Sample {
    entrant.sample(|turn| turn.together.course.waits.quantile(0.99))
}

fn over_the_least(entrant: &Entrant<Turn>) -> Sample {
    entrant.sample(|turn| turn.together.course.over_the_least(turn.round_trip))
}

fn failed(entrant: &Entrant<Turn>, window: &Window) -> usize {
    let failed = entrant
        .turns
        .iter()
        .map(|turn| turn.together.course.failed)
        .sum::<usize>();
    failed + window.together.course.failed
}

fn judge(flavour: Flavour, measured: &Measured, report: &mut Report) {
    let ([product, ..], [window, ..]) = (&measured.entrants[..], &measured.windows[..]) else {
        return;
    };
    let row = "4 processes × 4 tasks on one key";
    report.commands(row, flavour, 2.5, window.commands);
    report.failures(row, flavour, failed(product, window));
}
