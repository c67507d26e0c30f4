//! The faults and their schedule, which depend only on the seed.

use std::fmt;
use std::time::Duration;

use tests::random::Random;

use crate::contests::Contest;
use crate::moves::Move;
use crate::network::NetworkFault::{
    self, BlackHole, CutReplies, CutRequests, DelayReplies, DelayRequests, DropReplies,
};
use crate::network::Target;
use crate::servers::{ServerFault, Victims};
use crate::topology::Topology;
use crate::{CHILDREN, Options};

/// A fault and its parameters.
pub(crate) enum Fault {
    /// The server is stopped (SIGSTOP), and later executes the requests that arrived meanwhile.
    PauseServer(Duration),
    /// The server reads requests, but blocks every client (CLIENT PAUSE).
    PauseClients(Duration),
    /// The server is killed (kill -9), and restarted after this duration.
    RestartServer(Duration),
    /// The server exits because its disk is full, and is down for this long.
    FillDisk(Duration),
    /// The server is out of memory for this long, and rejects commands that allocate.
    FillMemory(Duration),
    /// The server's wall clock is set back by this much.
    SetClockBack(Duration),
    /// The server's wall clock is set forward by this much.
    SetClockForward(Duration),
    /// Each server closes all connections.
    CloseConnections,
    /// Each server flushes its script cache.
    FlushScripts,
    /// A child is stopped (SIGSTOP) for longer than most leases last.
    PauseChild(usize, Duration),
    /// A child is stopped (SIGSTOP) immediately after another child has handed a lock to it. The
    /// stall is longer than a reservation and shorter than the ttl.
    StallHolder(usize, Duration),
    /// A child is killed (kill -9) and replaced.
    ReplaceChild(usize),
    /// A fault of the connections of one or all processes.
    Network(Target, NetworkFault),
    /// Half of the processes cannot reach the first two of five servers, and the other half cannot
    /// reach the last two.
    Split(Duration),
    /// A fault that applies only to Sentinel, Cluster or a quorum, such as a failover.
    Of(ServerFault),
    /// The primary of Sentinel or a Cluster restarts at a new address.
    Move(Move),
}

/// The longest delay of a request or reply, in milliseconds.
pub(crate) const LONGEST_DELAY: u64 = 1_500;

/// The name of [`Fault::StallHolder`] in the report.
pub(crate) const HOLDER_STALLED: &str = "process stalled after a hand-off";

type FaultGenerator = fn(&mut Random) -> Fault;

/// Returns a generator for each kind of fault that the topology supports. A generator picks the
/// fault's duration and target at random.
fn generators(topology: Topology) -> Vec<FaultGenerator> {
    match topology {
        Topology::Single => [&SINGLE[..], &RESETS, &NETWORK, &PROCESSES].concat(),
        Topology::Sentinel => [&REPLICATED[..], &SENTINEL, &RESETS, &NETWORK, &PROCESSES].concat(),
        Topology::Cluster => [&REPLICATED[..], &CLUSTER, &RESETS, &NETWORK, &PROCESSES].concat(),
        Topology::Resharding => [&RESHARDING[..], &RESETS, &PROCESSES].concat(),
        Topology::Quorum => [&QUORUM[..], &NETWORK, &PROCESSES].concat(),
    }
}

/// Faults that affect a child process.
static PROCESSES: [FaultGenerator; 2] = [
    |random| Fault::PauseChild(random_child(random), random.millis(1_100, 1_800)),
    |random| Fault::ReplaceChild(random_child(random)),
];

/// Network faults, for topologies whose clients connect through proxies.
static NETWORK: [FaultGenerator; 6] = [
    |random| Fault::Network(random_target(random), CutRequests(1 + random.below(12))),
    |random| Fault::Network(random_target(random), CutReplies(1 + random.below(12))),
    |random| {
        Fault::Network(
            random_target(random),
            DelayRequests(delay(random), random.millis(500, 1_500)),
        )
    },
    |random| {
        Fault::Network(
            random_target(random),
            DelayReplies(delay(random), random.millis(500, 1_500)),
        )
    },
    |random| {
        Fault::Network(
            random_target(random),
            DropReplies(random.millis(300, 1_500)),
        )
    },
    |random| Fault::Network(random_target(random), BlackHole(random.millis(300, 1_500))),
];

static SINGLE: [FaultGenerator; 7] = [
    |random| Fault::PauseServer(random.millis(300, 1_500)),
    |random| Fault::PauseClients(random.millis(300, 1_500)),
    |random| Fault::RestartServer(random.millis(0, 800)),
    |random| Fault::FillDisk(random.millis(100, 800)),
    |random| Fault::FillMemory(random.millis(300, 1_500)),
    |random| Fault::SetClockBack(random.millis(50, 2_000)),
    // Set the clock forward by no more than the clock drift margin. A larger jump violates an
    // assumption of the lock, and is tested in `tests/lock/lifecycle/clocks.rs`.
    |_| Fault::SetClockForward(Duration::from_millis(2)),
];

static RESETS: [FaultGenerator; 2] = [|_| Fault::CloseConnections, |_| Fault::FlushScripts];

const MOVE_SLOTS: FaultGenerator = |_| Fault::Of(ServerFault::MoveSlots(40));

static RESHARDING: [FaultGenerator; 3] = [
    MOVE_SLOTS,
    |random| {
        Fault::Of(ServerFault::MoveQueue(Contest::new(
            random.index(Contest::COUNT),
        )))
    },
    |_| Fault::Of(ServerFault::FailOver),
];

static SENTINEL: [FaultGenerator; 1] = [|_| Fault::Move(Move::SentinelReset)];

static CLUSTER: [FaultGenerator; 2] = [MOVE_SLOTS, |random| {
    Fault::Move(Move::AddressTaken(random.millis(0, 1_000)))
}];

static REPLICATED: [FaultGenerator; 6] = [
    |_| Fault::Of(ServerFault::FailOver),
    |_| Fault::Of(ServerFault::KillPrimary),
    |random| Fault::Of(ServerFault::SilencePrimary(random.millis(0, 3_000))),
    |random| Fault::Of(ServerFault::LoseWrites(random.millis(300, 800))),
    |random| Fault::Of(ServerFault::PauseReplicas(random.millis(300, 900))),
    |random| Fault::Move(Move::Primary(random.millis(0, 1_000))),
];

static QUORUM: [FaultGenerator; 5] = [
    |random| {
        Fault::Of(ServerFault::PauseSome(
            victims(2, random),
            random.millis(300, 2_500),
        ))
    },
    |random| {
        Fault::Of(ServerFault::PauseSome(
            victims(3, random),
            random.millis(300, 1_500),
        ))
    },
    |random| Fault::Of(ServerFault::RestartSome(victims(1, random))),
    |random| Fault::Of(ServerFault::RestartSome(victims(2, random))),
    |random| Fault::Split(random.millis(500, 2_500)),
];

fn victims(count: usize, random: &mut Random) -> Victims {
    Victims {
        first: random.index(5),
        count,
    }
}

fn random_child(random: &mut Random) -> usize {
    random.index(CHILDREN)
}

fn random_target(random: &mut Random) -> Target {
    if random.one_in(3) {
        Target::Everyone
    } else {
        Target::One(random_child(random))
    }
}

/// Returns a random network delay. About half of the delays are shorter than the 500 ms response
/// timeout, and the longest exceed most ttls.
fn delay(random: &mut Random) -> Duration {
    if random.one_in(2) {
        random.millis(100, 480)
    } else {
        random.millis(480, LONGEST_DELAY)
    }
}

impl Fault {
    /// Returns the name of this kind of fault in the report.
    pub(crate) fn kind(&self) -> &'static str {
        match self {
            Self::PauseServer(_) => "server paused",
            Self::PauseClients(_) => "clients paused",
            Self::RestartServer(_) => "server killed and restarted",
            Self::FillDisk(_) => "disk full",
            Self::FillMemory(_) => "memory full",
            Self::SetClockBack(_) => "clock set back",
            Self::SetClockForward(_) => "clock set forward",
            Self::CloseConnections => "connections closed by the server",
            Self::FlushScripts => "script cache flushed",
            Self::PauseChild(..) => "process paused",
            Self::StallHolder(..) => HOLDER_STALLED,
            Self::ReplaceChild(_) => "process killed and replaced",
            Self::Network(_, CutRequests(_)) => "connections cut before the request",
            Self::Network(_, CutReplies(_)) => "connections cut after the request",
            Self::Network(_, DelayRequests(..)) => "requests delayed",
            Self::Network(_, DelayReplies(..)) => "replies delayed",
            Self::Network(_, DropReplies(_)) => "replies dropped",
            Self::Network(_, BlackHole(_)) => "black hole",
            Self::Split(_) => "network split",
            Self::Of(ServerFault::FailOver) => "graceful failover",
            Self::Of(ServerFault::KillPrimary) => "primary killed and replaced",
            Self::Of(ServerFault::SilencePrimary(_)) => "primary unresponsive until after failover",
            Self::Of(ServerFault::LoseWrites(_)) => "primary killed with unreplicated writes",
            Self::Of(ServerFault::PauseReplicas(_)) => "replicas paused",
            Self::Of(ServerFault::MoveSlots(_)) => "slots moved",
            Self::Of(ServerFault::MoveQueue(_)) => "lock moved with its queue",
            Self::Of(ServerFault::PauseSome(Victims { count: 2, .. }, _)) => "minority paused",
            Self::Of(ServerFault::PauseSome(..)) => "majority paused",
            Self::Of(ServerFault::RestartSome(Victims { count: 1, .. })) => {
                "server killed and restarted empty"
            }
            Self::Of(ServerFault::RestartSome(_)) => "two servers killed and restarted empty",
            Self::Move(Move::Primary(_)) => "primary restarted at a new address",
            Self::Move(Move::AddressTaken(_)) => "old address taken by another Cluster",
            Self::Move(Move::SentinelReset) => "Sentinels reset",
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.kind())?;
        match self {
            Self::PauseServer(time)
            | Self::PauseClients(time)
            | Self::RestartServer(time)
            | Self::FillDisk(time)
            | Self::FillMemory(time)
            | Self::Split(time) => write!(f, ", for {time:?}"),
            Self::SetClockBack(time) | Self::SetClockForward(time) => write!(f, ", by {time:?}"),
            Self::Move(Move::Primary(time) | Move::AddressTaken(time)) => {
                write!(f, ", down for {time:?}")
            }
            Self::CloseConnections | Self::FlushScripts | Self::Move(Move::SentinelReset) => Ok(()),
            Self::Of(fault) => write!(f, ", {fault:?}"),
            Self::PauseChild(child, time) | Self::StallHolder(child, time) => {
                write!(f, ", {}, for {time:?}", Target::One(*child))
            }
            Self::ReplaceChild(child) => write!(f, ", {}", Target::One(*child)),
            Self::Network(whose, fault) => write!(f, ", {whose}, {fault}"),
        }
    }
}

/// Returns the name of each kind of fault in the schedule, apart from [`Fault::StallHolder`].
pub(crate) fn kinds(options: &Options) -> impl Iterator<Item = &'static str> {
    selected(options).into_iter().map(kind_of)
}

/// Returns the generators of the topology that `--only` selects.
fn selected(options: &Options) -> Vec<FaultGenerator> {
    let mut generators = generators(options.topology);
    if let Some(only) = &options.only {
        generators.retain(|one| only.split(',').any(|part| kind_of(*one).contains(part)));
    }
    generators
}

fn kind_of(generator: FaultGenerator) -> &'static str {
    generator(&mut Random::new(0, 0)).kind()
}

/// Returns an endless sequence of faults, each with the pause before it. Every kind occurs once
/// before any kind repeats.
///
/// Every fourth fault, starting with the first, is an additional [`Fault::StallHolder`], so that
/// even a short run tests the full-lease guarantee.
pub(crate) fn schedule(options: &Options) -> impl Iterator<Item = (Duration, Fault)> {
    let Options { seed, topology, .. } = *options;
    let mut random = Random::new(seed, 0);
    let mut generators = Vec::new();
    (0_u64..).map_while(move |number| {
        if number % 4 == 0 {
            let stall = Fault::StallHolder(random_child(&mut random), random.millis(1_200, 1_800));
            return Some((random.millis(300, 1_000), stall));
        }
        if generators.is_empty() {
            generators = selected(options);
            random.shuffle(&mut generators);
        }
        // Leave three times as long between faults with Sentinel, where most faults block all
        // acquisitions for several seconds.
        let pause = random.millis(300, 2_000) * if topology == Topology::Sentinel { 3 } else { 1 };
        generators
            .pop()
            .map(|generator| (pause, generator(&mut random)))
    })
}

/// Returns the faults that expose the bug in the negative control.
pub(crate) fn for_control(topology: Topology) -> Vec<(Duration, Fault)> {
    let second = Duration::from_secs(1);
    let lose_writes = (second, Fault::Of(ServerFault::LoseWrites(second)));
    match topology {
        Topology::Single => vec![
            (second, Fault::PauseServer(second / 2)),
            (second, Fault::CloseConnections),
        ],
        Topology::Sentinel | Topology::Resharding => vec![lose_writes],
        // `LoseWrites` exposes the bug. `SilencePrimary` additionally checks that clients switch to
        // a shard's new primary while the old primary is unresponsive.
        Topology::Cluster => vec![
            lose_writes,
            (second, Fault::Of(ServerFault::SilencePrimary(second))),
        ],
        Topology::Quorum => vec![(second, Fault::Split(second))],
    }
}
