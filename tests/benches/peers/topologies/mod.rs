//! What it costs to keep locks on several servers, and what a dead one costs.

use std::slice;
use std::sync::Arc;

use lock_runtime::LockManager;
use lock_runtime::redis::cluster_async::ClusterConnection;
use tests::cluster::ClusterSet;
use tests::measure::{Sample, Table};
use tests::quorum::{QuorumSet, url_of};
use tests::sentinels::SentinelSet;
use tests::server::RedisServer;

use crate::Bench;
use crate::contenders::{ClusterFloor, Connection as _, Place, Product, Rslock};
use crate::cycles::{Cycles, Field, Load};
use crate::report::Report;
use crate::runtimes::{Flavour, block_on};
use floor::QuorumFloor;

pub(crate) mod distant;
pub(crate) mod failover;
mod floor;
pub(crate) mod silent;

const ROUNDS: usize = 5;

const SINGLE: &str = "one server";
const SENTINEL: &str = "Sentinel";
/// The same server with the same replicas, which share the processors too.
const PRIMARY: &str = "its primary, by `redis://`";
const REPLICATED: &str = "Sentinel, `replicas(1)`";
const CLUSTER: &str = "Cluster";
const CLUSTER_FLOOR: &str = "Cluster: `ClusterConnection`, SET NX PX, EVALSHA";
const WITHOUT_ROUTING: &str = "Cluster: this product on a `ClusterConnection`";
const QUORUM_OF_3: &str = "quorum of 3";
const QUORUM_OF_5: &str = "quorum of 5";
const FLOOR_OF_5: &str = "quorum of 5: SET NX PX, EVALSHA to all";
const RSLOCK_OF_3: &str = "quorum of 3: rslock 0.10";
const RSLOCK_OF_5: &str = "quorum of 5: rslock 0.10";

const ONE: &str = "1 task";
const MANY: &str = "64 tasks";

/// The speed of one place over that of another one, in the same round.
struct Goal {
    load: &'static str,
    this: &'static str,
    over: &'static str,
    bound: Bound,
}

enum Bound {
    /// Cycles a second, at least.
    Speed(f64),
    /// The time of a cycle, at most.
    Time(f64),
}

const GOALS: [Goal; 10] = [
    Goal { load: ONE, this: CLUSTER, over: SINGLE, bound: Bound::Speed(0.85) },
    Goal { load: MANY, this: CLUSTER, over: CLUSTER_FLOOR, bound: Bound::Speed(1.2) },
    Goal { load: MANY, this: CLUSTER, over: WITHOUT_ROUTING, bound: Bound::Speed(1.2) },
    Goal { load: MANY, this: SENTINEL, over: PRIMARY, bound: Bound::Speed(0.97) },
    Goal { load: ONE, this: QUORUM_OF_5, over: SINGLE, bound: Bound::Time(1.6) },
    Goal { load: ONE, this: QUORUM_OF_5, over: FLOOR_OF_5, bound: Bound::Time(1.6) },
    Goal { load: MANY, this: QUORUM_OF_3, over: SINGLE, bound: Bound::Speed(0.33) },
    Goal { load: MANY, this: QUORUM_OF_5, over: SINGLE, bound: Bound::Speed(0.2) },
    Goal { load: ONE, this: REPLICATED, over: SENTINEL, bound: Bound::Time(1.6) },
    Goal { load: MANY, this: REPLICATED, over: SENTINEL, bound: Bound::Speed(0.4) },
];

/// How many commands a cycle of the product has: so many for each server that is asked.
const COMMANDS: [(&str, u32); 5] =
    [(SINGLE, 2), (SENTINEL, 2), (CLUSTER, 2), (QUORUM_OF_3, 6), (QUORUM_OF_5, 10)];

/// The servers that all take turns on.
struct Places {
    sentinel: SentinelSet,
    cluster: ClusterSet,
    quorum: QuorumSet,
}

impl Places {
    async fn start() -> Self {
        Self {
            sentinel: SentinelSet::start().await,
            cluster: ClusterSet::start_small().await,
            quorum: QuorumSet::start(5).await,
        }
    }
}

async fn measure(bench: Bench, places: Arc<Places>, load: Load) -> Vec<Cycles> {
    let at = |url| Place { url, release: bench.place.release.clone() };
    let mut field = Field::new(load.clone());
    field.add::<Product>(SINGLE, &bench.place, slice::from_ref(&*bench.server)).await;

    let (sentinel, primary) = (at(places.sentinel.url()), &places.sentinel.servers()[..1]);
    field.add::<Product>(SENTINEL, &sentinel, primary).await;
    field.add::<Product>(PRIMARY, &at(primary[0].url()), primary).await;
    let replicated = LockManager::builder().replicas(1).connect(&sentinel.url).await;
    field.enter(REPLICATED, Product(replicated.expect("the product connects")), primary).await;

    // The product first: from it all nodes know the script.
    let (cluster, nodes) = (at(places.cluster.url()), places.cluster.nodes());
    field.add::<Product>(CLUSTER, &cluster, nodes).await;
    field.add::<ClusterFloor>(CLUSTER_FLOOR, &cluster, nodes).await;
    let connection = ClusterConnection::open(&cluster).await.expect("the nodes take connections");
    field.enter(WITHOUT_ROUTING, Product(LockManager::builder().build_on(connection)), nodes).await;

    let five = places.quorum.servers();
    for (servers, ours, theirs) in [(&five[..3], QUORUM_OF_3, RSLOCK_OF_3), (five, QUORUM_OF_5, RSLOCK_OF_5)]
    {
        let quorum = at(url_of("redis+quorum", servers.iter().map(RedisServer::port)));
        field.add::<Product>(ours, &quorum, servers).await;
        field.add::<Rslock>(theirs, &quorum, servers).await;
    }
    if load.is_of_one_task() {
        let quorum = at(url_of("redis", five.iter().map(RedisServer::port)));
        field.add::<QuorumFloor>(FLOOR_OF_5, &quorum, five).await;
    }
    field.measure(bench.rounds(ROUNDS)).await
}

/// Runs all rows on both runtimes.
pub(crate) fn run(bench: &Bench, report: &mut Report) {
    let places = Arc::new(block_on(Places::start()));
    report.say("## Locks on several servers\n");
    report.say(
        "Cycles a second over those of this product on one server in the same round. All servers run on the same \
         machine, and share its processors with the callers.\n",
    );
    for (row, load) in [(ONE, Load::new(1, bench.scaled(150))), (MANY, Load::new(64, bench.scaled(10)))] {
        let mut table =
            Table::new(["place", "runtime", "over one server", "cycles/s", "commands a cycle", "failed"]);
        for flavour in Flavour::BOTH {
            let measured = flavour.run(measure(bench.clone(), Arc::clone(&places), load.clone()));
            for place in &measured {
                table.row([
                    place.name.to_owned(),
                    flavour.name().to_owned(),
                    place.speed.over(&measured[0].speed).spread(2),
                    format!("{:.0}", place.speed.median()),
                    format!("{:.2}", place.commands),
                    place.failed.to_string(),
                ]);
            }
            judge(row, flavour, &measured, report);
        }
        report.say(&format!("{row}, distinct keys:\n\n{}", table.markdown()));
    }
}

fn judge(row: &str, flavour: Flavour, measured: &[Cycles], report: &mut Report) {
    let find = |name| measured.iter().find(|place| place.name == name).expect("all places were measured");
    for Goal { load, this, over, bound } in GOALS.iter().filter(|goal| goal.load == row) {
        let (speed, other): (&Sample, &Sample) = (&find(*this).speed, &find(*over).speed);
        let row = format!("{this}, {load}, over {over}");
        match *bound {
            Bound::Speed(least) => {
                let ratio = speed.over(other);
                let target = format!("speed ≥ {least}");
                report.timed(&row, flavour, &target, &ratio.spread(2), ratio.median() >= least);
            }
            Bound::Time(most) => {
                let ratio = other.over(speed);
                let target = format!("time of a cycle ≤ {most}");
                report.timed(&row, flavour, &target, &ratio.spread(2), ratio.median() <= most);
            }
        }
    }
    for (name, commands) in COMMANDS {
        let row = format!("{name}, {row}");
        report.exactly(&row, flavour, commands, "commands a cycle", find(name).commands);
        report.failures(&row, flavour, find(name).failed);
    }
    report.failures(&format!("{REPLICATED}, {row}"), flavour, find(REPLICATED).failed);
}
