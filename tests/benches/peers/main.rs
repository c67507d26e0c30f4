//! Compares lock-runtime with raw Redis commands (the baseline) and with other lock crates.
//!
//! `cargo bench -p benches --bench peers` starts a `redis-server`, alternates between the
//! contenders in one run, and prints Markdown tables. Ratios carry over to other machines better
//! than absolute numbers. Timings are only reported, but a wrong command count, an unfair share or
//! a failed call makes the program fail.
//!
//! `-- SECTION...` runs only these sections, and `-- --topologies` measures Sentinel, Cluster and
//! quorums instead. `inventory/PREFIX` selects the cases of that section whose names start with
//! `PREFIX`. `--seed=N` gives its sales other arrivals, and `--seeds=N` runs each sale with that many
//! seeds. They run one at a time, unless `--concurrent-seeds` is given. `--quick` shortens a run to a
//! minute or two.
#![allow(clippy::cast_precision_loss, reason = "the counts are far below 2^52")]

use std::env;
use std::num::NonZeroUsize;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use lock_runtime::redis::aio::MultiplexedConnection;
use lock_runtime::{LockManager, redis};
use tests::monitor::Monitor;
use tests::proxy::{Flow, Proxy};
use tests::server::RedisServer;

use crate::contenders::{AsyncRedisLock, Contender, Key, Place, Product, Rlock, Rslock};
use crate::report::Report;
use crate::runtimes::{DELAY, Flavour};

mod children;
mod contended;
mod contenders;
mod contest;
mod crowd;
mod cycles;
mod dropped;
mod handoff;
mod hot;
mod inventory;
mod many;
mod memory;
mod modes;
mod overwritten;
mod processes;
mod procfs;
mod renewals;
mod report;
mod runtimes;
mod server_cpu;
mod starvation;
mod survivors;
mod topologies;
mod tuned;
mod turns;
mod uncontended;

/// The server and settings that all sections share.
#[derive(Clone)]
pub(crate) struct Bench {
    pub(crate) server: Arc<RedisServer>,
    pub(crate) place: Place,
    pub(crate) quick: bool,
    /// The first seed of each sale.
    pub(crate) seed: u64,
    /// The number of seeds of each sale, if it replaces the sale's own.
    pub(crate) seeds: Option<NonZeroUsize>,
    /// Several seeds of a sale run at the same time, which can saturate the CPUs.
    pub(crate) concurrent_seeds: bool,
    /// The prefixes of the selected cases. If there are none, all cases run.
    cases: Vec<String>,
    /// A proxy to the same server that adds network delay.
    slow_link: Arc<Proxy>,
}

impl Bench {
    /// Returns a copy that reaches the server directly or through the delaying proxy, as `flavour`
    /// requires.
    pub(crate) fn by(&self, flavour: Flavour) -> Self {
        drop(self.slow_link.take_commands());
        let url = if flavour == Flavour::Delayed {
            self.slow_link.url()
        } else {
            self.server.url()
        };
        Self {
            place: Place {
                url,
                ..self.place.clone()
            },
            ..self.clone()
        }
    }

    /// Opens a connection over the same route as the contenders.
    pub(crate) async fn connection(&self) -> MultiplexedConnection {
        let client = redis::Client::open(&*self.place.url).expect("the URL is our own");
        client
            .get_multiplexed_async_connection()
            .await
            .expect("Redis accepts connections")
    }

    /// Returns the names of the lock implementations that can wait for a held lock, lock-runtime
    /// first. With `--quick`, returns only lock-runtime.
    pub(crate) fn contenders(&self) -> &'static [&'static str] {
        let all = &[
            Product::NAME,
            Rslock::NAME,
            Rlock::NAME,
            AsyncRedisLock::NAME,
        ];
        if self.quick { &all[..1] } else { all }
    }

    /// Returns the runtime configurations to measure: all of them in a full run, or only those in
    /// the `quick` argument with `--quick`.
    pub(crate) fn columns(&self, quick: &'static [Flavour]) -> &'static [Flavour] {
        if self.quick { quick } else { &Flavour::ALL }
    }

    /// Returns how many times to repeat a measurement: `rounds` in a full run, or 1 with `--quick`.
    pub(crate) fn rounds(&self, rounds: usize) -> usize {
        if self.quick { 1 } else { rounds }
    }

    /// Returns `true` if the command line selects this case.
    pub(crate) fn includes(&self, case: &str) -> bool {
        self.cases.is_empty() || self.cases.iter().any(|prefix| case.starts_with(prefix))
    }

    /// Shortens a duration in a quick run.
    pub(crate) fn window(&self, window: Duration) -> Duration {
        if self.quick { window / 5 } else { window }
    }

    /// Scales an amount down in a quick run.
    pub(crate) fn scaled(&self, amount: usize) -> usize {
        if self.quick {
            amount.div_ceil(10)
        } else {
            amount
        }
    }
}

type Section = fn(&Bench, &mut Report);

const SECTIONS: [(&str, Section); 16] = [
    ("uncontended", uncontended::run),
    ("contended", contended::run),
    ("processes", processes::run),
    ("hot", hot::run),
    ("inventory", inventory::run),
    ("modes", modes::run),
    ("writer", starvation::writer::run),
    ("remote", starvation::remote::run),
    ("many", many::run),
    ("overwritten", overwritten::run),
    ("survivors", survivors::run),
    ("dropped", dropped::run),
    ("handoff", handoff::run),
    ("crowd", crowd::run),
    ("renewals", renewals::run),
    ("memory", memory::run),
];
/// The sections that `--topologies` selects.
const TOPOLOGIES: [(&str, Section); 4] = [
    ("places", topologies::run),
    ("distant", topologies::distant::run),
    ("silent", topologies::silent::run),
    ("failover", topologies::failover::run),
];

fn main() -> ExitCode {
    // Cargo passes `--bench` to every benchmark.
    let args: Vec<String> = env::args().skip(1).filter(|arg| arg != "--bench").collect();
    if let Some((first, part)) = args.split_first()
        && first == children::CHILD
    {
        return children::play(part);
    }
    let Some(options) = Options::parse(&args) else {
        let names = |of: &[(&str, Section)]| {
            of.iter()
                .map(|(name, _)| *name)
                .collect::<Vec<_>>()
                .join(", ")
        };
        eprintln!(
            "usage: peers [--quick] [--seed=N] [--seeds=N] [--concurrent-seeds] [--topologies | SECTION... | inventory/CASE...]\n\
             sections: {}; with --topologies: {}\ncases, or a prefix: {}",
            names(&SECTIONS),
            names(&TOPOLOGIES),
            inventory::cases().collect::<Vec<_>>().join(", ")
        );
        return ExitCode::from(2);
    };
    let bench = Flavour::CurrentThread.run(prepare(options.clone()));
    if bench.quick {
        println!("Quick run: only the counts are meaningful, not the timings.\n");
    }
    let mut report = Report::default();
    options
        .sections
        .iter()
        .for_each(|section| section(&bench, &mut report));
    if report.finish() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

#[derive(Clone)]
struct Options {
    quick: bool,
    seed: u64,
    seeds: Option<NonZeroUsize>,
    concurrent_seeds: bool,
    sections: Vec<Section>,
    cases: Vec<String>,
}

impl Options {
    fn parse(args: &[String]) -> Option<Self> {
        let mut options = Self {
            quick: false,
            seed: 0,
            seeds: None,
            concurrent_seeds: false,
            sections: Vec::new(),
            cases: Vec::new(),
        };
        for arg in args {
            match arg.as_str() {
                "--quick" => options.quick = true,
                "--concurrent-seeds" => options.concurrent_seeds = true,
                "--topologies" => options
                    .sections
                    .extend(TOPOLOGIES.map(|(_, section)| section)),
                name if name.starts_with("--seed=") => {
                    options.seed = name.split_once('=')?.1.parse().ok()?;
                }
                name if name.starts_with("--seeds=") => {
                    options.seeds = Some(name.split_once('=')?.1.parse().ok()?);
                }
                name if name.starts_with("inventory/") => {
                    let (_, prefix) = name.split_once('/')?;
                    inventory::cases().find(|case| case.starts_with(prefix))?;
                    if options.cases.is_empty() {
                        options.sections.push(inventory::run);
                    }
                    options.cases.push(prefix.to_owned());
                }
                name => {
                    let section = SECTIONS
                        .iter()
                        .chain(&TOPOLOGIES)
                        .find(|(known, _)| *known == name);
                    options.sections.push(section?.1);
                }
            }
        }
        if options.sections.is_empty() {
            options
                .sections
                .extend(SECTIONS.map(|(_, section)| section));
        }
        Some(options)
    }
}

async fn prepare(options: Options) -> Bench {
    tests::events::disable_callsites();
    let server = RedisServer::start().await;
    let release = release_script(&server).await;
    let place = Place {
        url: server.url(),
        release,
    };
    let processors = std::thread::available_parallelism().map_or_default(usize::from);
    println!(
        "{}, {processors} CPUs, on one machine. Cells show the median (minimum–maximum) of all rounds.\n",
        tests::server::version()
    );
    Bench {
        slow_link: Arc::new(slow_link(&server)),
        server: Arc::new(server),
        place,
        quick: options.quick,
        seed: options.seed,
        seeds: options.seeds,
        concurrent_seeds: options.concurrent_seeds,
        cases: options.cases,
    }
}

/// Starts a proxy that adds [`DELAY`] in each direction.
fn slow_link(server: &RedisServer) -> Proxy {
    let link = Proxy::start(server.port());
    link.requests(Flow::Delay(DELAY));
    link.replies(Flow::Delay(DELAY));
    link
}

/// Makes lock-runtime load its release script, and returns the script's SHA-1.
async fn release_script(server: &RedisServer) -> String {
    let locks = LockManager::connect(&server.url())
        .await
        .expect("lock-runtime connects");
    let monitor = Monitor::attach(server);
    Product(locks)
        .cycle(&Key::new(0))
        .await
        .expect("the product takes and releases a lock");
    let sent = monitor.wire().await;
    let release = sent.iter().find(|command| command.is("EVALSHA"));
    let sha = release.and_then(|command| match &command.args[..] {
        [_, sha, keys, _, _] if keys == "1" => Some(sha.clone()),
        _ => None,
    });
    sha.unwrap_or_else(|| panic!("no release by EVALSHA SHA 1 KEY TOKEN was seen, but {sent:?}"))
}
