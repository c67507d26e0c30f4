//! Where the processes of a workload run, and a driver that runs it there with both locks.

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::thread;
use std::time::Duration;

use tests::quorum::QuorumSet;
use tests::server::RedisServer;

use super::link::Link;
use super::locks::{Interface, Kind, PAUSE_MS, WAIT};
use super::workloads::{Call, Workload};
use super::{FLAVOUR, commands_executed};
use crate::Bench;

#[derive(Clone, Copy, PartialEq)]
pub(super) struct Process {
    pub(super) round_trip_ms: u64,
    pub(super) wait: Duration,
    /// The process uses the hand-written lock even if the others use the library.
    pub(super) polls: bool,
    /// The range of the hand-written lock's pause.
    pub(super) pause_ms: (u64, u64),
}

#[derive(Clone, Copy)]
pub(super) struct Deployment {
    /// Several servers form a quorum.
    pub(super) servers: usize,
    pub(super) interface: Interface,
    pub(super) first: Process,
    pub(super) others: Process,
}

impl Deployment {
    pub(super) const NEAR: Self = Self::equal(1, 1);
    pub(super) const QUORUM: Self = Self::equal(3, 1);

    pub(super) const fn equal(servers: usize, round_trip_ms: u64) -> Self {
        let process = Process {
            round_trip_ms,
            wait: WAIT,
            polls: false,
            pause_ms: PAUSE_MS,
        };
        Self {
            servers,
            interface: Interface::Guard,
            first: process,
            others: process,
        }
    }

    pub(super) fn with_first_at(mut self, round_trip_ms: u64) -> Self {
        self.first.round_trip_ms = round_trip_ms;
        self
    }

    pub(super) fn with_first_waiting(mut self, wait_ms: u64) -> Self {
        self.first.wait = Duration::from_millis(wait_ms);
        self
    }

    /// Sets the range of the hand-written lock's pause, in the first process and in the others.
    pub(super) fn with_pauses(mut self, first_ms: (u64, u64), others_ms: (u64, u64)) -> Self {
        (self.first.pause_ms, self.others.pause_ms) = (first_ms, others_ms);
        self
    }

    pub(super) fn with_first_polling(mut self) -> Self {
        self.first.polls = true;
        self
    }
}

#[derive(Clone, Copy)]
pub(super) struct Case {
    pub(super) workload: Workload,
    pub(super) deployment: Deployment,
    /// The number of runs for each lock, unless `--seeds` replaces it.
    pub(super) seeds: usize,
}

/// The result of one lock with one seed.
pub(super) struct Run {
    pub(super) calls: Vec<Call>,
    /// The commands that Redis executed, including those inside scripts.
    pub(super) commands: u64,
    /// The requests that the processes sent to the first server.
    pub(super) requests: u64,
}

impl Run {
    /// Returns the failed calls of the process that has the most.
    pub(super) fn worst_process_refused(&self) -> usize {
        let mut refused = BTreeMap::new();
        for call in self.calls.iter().filter(|call| call.body.is_none()) {
            *refused.entry(call.process).or_default() += 1;
        }
        refused.into_values().max().unwrap_or(0)
    }
}

impl Case {
    /// Returns the runs of the hand-written lock and of the library.
    ///
    /// Both locks run one seed side by side, each with its own servers and runtime, so that a slow
    /// moment of the machine affects both. More runs at a time saturate a small machine, which
    /// `--concurrent-seeds` does on purpose.
    pub(super) fn run_with_both_locks(self, bench: &Bench, window: Duration) -> [Vec<Run>; 2] {
        let window = bench.window(window);
        let own_count = bench.rounds(self.seeds);
        let count = bench.seeds.map_or(own_count, NonZeroUsize::get);
        let at_a_time = if bench.concurrent_seeds { own_count } else { 1 };
        let seeds: Vec<_> = (bench.seed..).take(count).collect();
        let mut results = [Vec::new(), Vec::new()];
        for seeds in seeds.chunks(at_a_time) {
            let start = |kind| -> Vec<_> {
                let run = |&seed| thread::spawn(move || FLAVOUR.run(self.run(kind, window, seed)));
                seeds.iter().map(run).collect()
            };
            for (threads, results) in Kind::BOTH.map(start).into_iter().zip(&mut results) {
                let runs = threads.into_iter().map(thread::JoinHandle::join);
                results.extend(runs.map(|run| run.expect("the run succeeds")));
            }
        }
        results
    }

    async fn run(self, kind: Kind, window: Duration, seed: u64) -> Run {
        let Deployment {
            servers,
            interface,
            first,
            others,
        } = self.deployment;
        let servers = QuorumSet::start(servers).await;
        let links = [first, others].map(|process| -> Vec<_> {
            let round_trip = Duration::from_millis(process.round_trip_ms);
            let ports = servers.servers().iter().map(RedisServer::port);
            let links = ports.map(|port| Link::start(port, round_trip).expect("a port is free"));
            links.collect()
        });
        let mut locks = Vec::new();
        for index in 0..self.workload.processes {
            let process = if index == 0 { first } else { others };
            let ports: Vec<_> = links[index.min(1)].iter().map(|link| link.port).collect();
            let kind = if process.polls {
                Kind::HandWritten
            } else {
                kind
            };
            let mut lock = kind.connect(&ports, process.wait).await;
            (lock.interface, lock.pause_ms) = (interface, process.pause_ms);
            locks.push(lock);
        }
        let server = &servers.servers()[0];
        let before = commands_executed(server).await;
        let sent = || -> u64 { links.iter().map(|links| links[0].requests()).sum() };
        let sent_before = sent();
        let calls = self.workload.run(&locks, window, seed).await;
        let commands = commands_executed(server).await - before;
        Run {
            calls,
            commands,
            requests: sent() - sent_before,
        }
    }
}
