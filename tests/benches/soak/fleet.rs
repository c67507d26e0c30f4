//! Starts the Redis servers, the child processes and the proxies between them, and injects the
//! faults.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use tests::bystanders::{MARGIN, RESERVATION};
use tests::call_log::{self, CallHistory, CallLog};
use tests::clock::sleep;
use tests::history::History;
use tests::process::Process;
use tests::server::RedisServer;
use tests::{PATIENCE, eventually, temp_dir};

use crate::child::{ChildConfig, FULL_RATE, Lock, REDUCED_RATE, SHUTDOWN_COMPLETE};
use crate::claims::Sampler;
use crate::contention::Contention;
use crate::faults::{Fault, LONGEST_DELAY};
use crate::moves::Mover;
use crate::network::{Network, NetworkFault, Target};
use crate::recovery::{self, CallOutcomes};
use crate::servers::Servers;
use crate::tally::Counts;
use crate::topology::Topology;
use crate::workload::{LONGEST_CONNECT, owner};
use crate::{CHILDREN, Options, Scale, hand_off};

/// How often the parent checks that the child processes are running and making progress.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How often progress is printed.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// The time limit for a child to start its tasks. It exceeds the child's own connect timeouts, so a
/// child that cannot connect reports its error first.
const LONGEST_START: Duration = LONGEST_CONNECT.saturating_mul(3);
/// The time limit for a child to exit. It must finish calls that have only just started, and then
/// shut down its manager.
const LONGEST_EXIT: Duration = Duration::from_mins(1);
/// The time limit for a child to acquire its next lock, and for its calls to recover from a fault.
/// It is generous because a failover can be slow on a busy machine.
pub(crate) const LONGEST_OUTAGE: Duration = PATIENCE.saturating_mul(3);
/// Extra time for keys to expire at the end of a run, in case the machine is busy.
const SLACK: Duration = Duration::from_secs(2);
/// After this many faults, the run waits until the calls of every child succeed again. Between
/// these recovery checks, a fault may start while the effects of the previous fault still last.
const FAULTS_BETWEEN_RECOVERY_CHECKS: usize = 8;
/// The number of faults between quiet periods. In a quiet period no faults are injected, and
/// `tests::bystanders` checks that no call is rejected or delayed while its keys are free. A quiet
/// period also follows the last fault.
const FAULTS_BETWEEN_QUIET_PERIODS: usize = 4 * FAULTS_BETWEEN_RECOVERY_CHECKS;
/// How long each fault-free (quiet) period runs at the full call rate, and then at a reduced rate.
/// The reduced rate is needed because the full rate can overload a busy machine, and
/// `tests::bystanders` cannot check calls made while a process or server stalled.
const QUIET_AT_FULL_RATE: Duration = Duration::from_secs(3);
const QUIET_AT_REDUCED_RATE: Duration = Duration::from_secs(5);

/// The result of a run.
pub(crate) struct Outcome {
    pub(crate) lock: Lock,
    pub(crate) topology: Topology,
    pub(crate) scale: Scale,
    pub(crate) took: Duration,
    pub(crate) began: Instant,
    pub(crate) faults: Counts,
    /// The children's counts. For a killed child, these are the last counts that it printed.
    pub(crate) counts: Counts,
    pub(crate) history: History,
    pub(crate) calls: CallHistory,
    /// For each lock mode, the number of acquisitions and how many of them had to wait.
    pub(crate) contention: Vec<Contention>,
}

/// Runs the workload while injecting `faults`. A run of the library injects faults for
/// `options.seconds`, and a run of the negative control ends after its last fault.
///
/// # Panics
///
/// If a child exited unexpectedly, stopped reporting or was starved, if a key has no expiry or
/// outlived its lock, or if a child that shut down cleanly left a lock or a queue entry.
pub(crate) async fn run(
    lock: Lock,
    options: &Options,
    faults: impl IntoIterator<Item = (Duration, Fault)>,
) -> Outcome {
    let mut fleet = Fleet::start(lock, options, history_file(lock, options.topology)).await;
    let length = if lock == Lock::Product {
        options.length()
    } else {
        Duration::MAX
    };
    for (number, (pause, fault)) in (1..).zip(faults) {
        if matches!(fault, Fault::Of(_) | Fault::Move(_)) {
            // Wait for the replicas to catch up before the pause between faults, not after it, so
            // that the children can use the pause to acquire locks again before the next fault.
            fleet.servers.wait_for_roles().await;
        }
        fleet
            .watch_until(length.min(fleet.began.elapsed() + pause))
            .await;
        if fleet.began.elapsed() >= length {
            break;
        }
        if options.verbose {
            println!("{:9.3} s  {fault}", fleet.began.elapsed().as_secs_f64());
        }
        fleet.faults.add(fault.kind(), 1);
        fleet.open_fault_window();
        fleet.inject(fault).await;
        fleet.last_fault = fleet.began.elapsed();
        fleet.children.iter_mut().for_each(Child::reset_progress);
        assert_all_keys_expire(&fleet.servers).await;
        if number % FAULTS_BETWEEN_RECOVERY_CHECKS == 0 {
            fleet.servers.wait_for_roles().await;
            fleet.watch_until_recovered(LONGEST_OUTAGE).await;
        }
        if number % FAULTS_BETWEEN_QUIET_PERIODS == 0 {
            fleet.watch_quiet_period().await;
        }
    }
    fleet
        .watch_until(fleet.began.elapsed() + POLL_INTERVAL)
        .await;
    fleet.end().await
}

/// Sets up the negative control for the recovery check. Returns a future that runs the check and is
/// expected to panic.
///
/// An ACL rule makes the server permanently reject all keys except `lock:k:1`. Every process
/// therefore still acquires some locks, but most of its calls fail.
pub(crate) async fn without_recovery(seed: u64) -> impl Future<Output = ()> {
    let options = Options {
        seconds: 0,
        seed,
        verbose: false,
        topology: Topology::Single,
        scale: Scale::CONTROL,
        only: None,
    };
    let directory = temp_dir();
    let file = directory.path().join("history").display().to_string();
    let mut fleet = Fleet::start(Lock::Product, &options, file).await;
    fleet
        .servers
        .single()
        .call::<()>(&["ACL", "SETUSER", "default", "resetkeys", "~*lock:k:1*"])
        .await;
    fleet.inject(Fault::CloseConnections).await;
    // Wait for the children to print new counts, because their next report may still include calls
    // that succeeded before the ACL change.
    fleet
        .watch_until(fleet.began.elapsed() + recovery::PERIOD)
        .await;
    async move {
        let _directory = directory;
        fleet.watch_until_recovered(Duration::ZERO).await;
    }
}

/// Returns the path of the history that the children write. The file remains until the next run.
pub(crate) fn history_file(lock: Lock, topology: Topology) -> String {
    let lock = if lock == Lock::Product {
        ""
    } else {
        "-control"
    };
    format!(
        "{}/soak-{}{lock}.history",
        env!("CARGO_TARGET_TMPDIR"),
        topology.name()
    )
}

/// Returns the path of the call log that belongs to a history file.
pub(crate) fn call_log_file(history_file: &str) -> PathBuf {
    Path::new(history_file).with_extension("calls")
}

struct Fleet {
    children: Vec<Child>,
    network: Network,
    topology: Topology,
    scale: Scale,
    servers: Servers,
    sampler: Sampler,
    /// The path of the history.
    file: String,
    calls: CallLog,
    /// When the current period of fault injection began, or `None` while no faults are being
    /// injected. `tests::bystanders` does not check the calls made during fault injection.
    fault_window: Option<Duration>,
    /// When the last fault ended, counted from the start of the run.
    last_fault: Duration,
    database: RedisServer,
    lock: Lock,
    seed: u64,
    started: u64,
    began: Instant,
    /// When progress was last printed.
    last_printed: Duration,
    faults: Counts,
    /// The final counts of the children that have exited, and the number of requests that the
    /// proxies forwarded.
    counts: Counts,
}

pub(crate) struct Child {
    process: Process,
    /// The prefix of the child's tokens.
    owner: String,
    lines: usize,
    pub(crate) last_report: Instant,
    /// The number of the child's calls that have run their body successfully.
    ran: u64,
    /// When `ran` last increased, or when the last fault ended if that is later.
    pub(crate) last_acquired: Instant,
}

impl Fleet {
    async fn start(lock: Lock, options: &Options, file: String) -> Self {
        let Options {
            topology,
            scale,
            seed,
            ..
        } = *options;
        fs::remove_file(&file).ok();
        let call_log = call_log_file(&file);
        fs::remove_file(&call_log).ok();
        let servers = Servers::start(topology).await;
        let network = Network::start(topology, &servers);
        let mut sampler = Sampler::default();
        if lock == Lock::Product && topology.has_queue() {
            network
                .data_ports()
                .iter()
                .for_each(|port| sampler.watch(*port));
        }
        let mut fleet = Self {
            children: Vec::new(),
            network,
            topology,
            scale,
            servers,
            sampler,
            file,
            calls: CallLog::open(&call_log, u64::MAX),
            fault_window: None,
            last_fault: Duration::ZERO,
            database: RedisServer::start().await,
            lock,
            seed,
            started: 0,
            began: Instant::now(),
            last_printed: Duration::ZERO,
            faults: Counts::default(),
            counts: Counts::default(),
        };
        for index in 0..CHILDREN {
            let child = fleet.start_child(index).await;
            fleet.children.push(child);
        }
        fleet.began = Instant::now();
        fleet
    }

    async fn start_child(&mut self, index: usize) -> Child {
        let config = ChildConfig {
            lock: self.lock,
            topology: self.topology,
            scale: self.scale,
            url: self.network.url(index),
            proxies: self.network.address_map(index),
            seed: self.seed,
            number: self.started,
            database: self.database.url(),
            file: self.file.clone(),
        };
        self.started += 1;
        let process = config.start();
        let owner = format!("{}:", owner(config.number));
        eventually("a new process has started", LONGEST_START, async || {
            if let Some(status) = process.exit_status() {
                panic!("a new process exited unexpectedly ({status}); see its output above");
            }
            process
                .lines()
                .iter()
                .any(|line| line.starts_with(Counts::PREFIX))
        })
        .await;
        Child::new(process, owner)
    }

    /// Checks repeatedly that all children make progress, until `at` has elapsed since the start of
    /// the run.
    async fn watch_until(&mut self, at: Duration) {
        loop {
            self.children
                .iter_mut()
                .for_each(|child| child.check_progress(self.began));
            self.counts
                .add("requests", self.network.take_request_count());
            let now = self.began.elapsed();
            if now >= self.last_printed + PROGRESS_INTERVAL {
                self.last_printed = now;
                let counts = self.counts();
                let faults = self.faults.sum();
                println!(
                    "{:5} s: {} calls, {faults} faults",
                    now.as_secs(),
                    counts.get("calls")
                );
            }
            match at.saturating_sub(now) {
                Duration::ZERO => return,
                left => sleep(left.min(POLL_INTERVAL)).await,
            }
        }
    }

    /// Waits until the calls of every child have recovered from the last fault, measured over one
    /// [`recovery::PERIOD`]. Panics if that takes longer than `limit`.
    async fn watch_until_recovered(&mut self, limit: Duration) {
        let deadline = Instant::now() + limit;
        loop {
            let before: Vec<Counts> = self.children.iter().map(Child::counts).collect();
            self.watch_until(self.began.elapsed() + recovery::PERIOD)
                .await;
            let children = self.children.iter().zip(&before);
            let services: Vec<_> = children
                .map(|(child, before)| CallOutcomes::between(before, &child.counts()))
                .collect();
            if services.iter().all(CallOutcomes::has_recovered) {
                return;
            }
            let services: Vec<_> = services.iter().map(CallOutcomes::to_string).collect();
            assert!(
                Instant::now() < deadline,
                "calls did not recover within {limit:?} of a fault, at {:.3} s; in the last {:?}, by process: {services:?}",
                self.began.elapsed().as_secs_f64(),
                recovery::PERIOD
            );
        }
    }

    fn open_fault_window(&mut self) {
        self.fault_window.get_or_insert_with(call_log::now);
    }

    fn close_fault_window(&mut self) {
        if let Some(since) = self.fault_window.take() {
            self.calls.disturbed(since);
        }
    }

    /// Runs the workload without faults, so that `tests::bystanders` can check for wrongly rejected
    /// or delayed calls. This period begins after the keys left by killed processes and delayed
    /// requests have expired.
    async fn watch_quiet_period(&mut self) {
        let aftermath = Duration::from_millis(LONGEST_DELAY) + self.topology.longest_ttl();
        self.watch_until(self.last_fault + aftermath).await;
        self.close_fault_window();
        // Wait an extra `RESERVATION + MARGIN`, because `tests::bystanders` skips the calls made
        // within that time after fault injection ends.
        self.watch_until(self.began.elapsed() + RESERVATION + MARGIN + QUIET_AT_FULL_RATE)
            .await;
        self.children
            .iter()
            .for_each(|child| child.process.write_line(REDUCED_RATE));
        self.watch_until(self.began.elapsed() + QUIET_AT_REDUCED_RATE)
            .await;
        self.children
            .iter()
            .for_each(|child| child.process.write_line(FULL_RATE));
    }

    /// Continues without faults, for at most [`LONGEST_OUTAGE`], until every lock mode has had a
    /// call that waited and a call that acquired its lock through the queue in Redis. A short run
    /// may have had neither, because faults were active for most of its time.
    async fn watch_until_contended(&mut self) {
        let deadline = Instant::now() + LONGEST_OUTAGE;
        while Instant::now() < deadline {
            let modes = self.contention(&self.history());
            if modes
                .iter()
                .all(|mode| mode.missing(self.topology).is_none())
            {
                return;
            }
            self.watch_until(self.began.elapsed() + POLL_INTERVAL * 4)
                .await;
        }
    }

    fn history(&self) -> History {
        History::load(self.file.as_ref())
    }

    fn contention(&self, history: &History) -> Vec<Contention> {
        Contention::of(
            history,
            &self.sampler.reservations(),
            self.topology,
            self.scale,
        )
    }

    /// Returns the sum of all children's counts.
    fn counts(&self) -> Counts {
        let mut counts = self.counts.clone();
        self.children
            .iter()
            .for_each(|child| counts.add_all(&child.counts()));
        counts
    }

    /// Injects a fault, and reverts it after its duration.
    async fn inject(&mut self, fault: Fault) {
        match fault {
            Fault::Of(fault) => self.servers.inject(fault, &self.followers()).await,
            Fault::Move(fault) => {
                let mover = Mover {
                    servers: &self.servers,
                    network: &self.network,
                    owners: &self.owners(),
                };
                mover.inject(fault).await;
            }
            Fault::Network(target, fault) => self.network.inject(target, fault).await,
            Fault::Split(time) => self.network.split(time).await,
            Fault::PauseServer(time) => {
                self.servers.single().pause();
                sleep(time).await;
                self.servers.single().resume();
            }
            Fault::PauseClients(time) => {
                self.servers
                    .single()
                    .call::<()>(&["CLIENT", "PAUSE", &time.as_millis().to_string()])
                    .await;
                sleep(time).await;
            }
            Fault::RestartServer(time) => {
                self.servers.single().kill().await;
                sleep(time).await;
                self.servers.single().restart().await;
            }
            Fault::FillDisk(time) => {
                self.servers.single().fill_disk();
                sleep(time).await;
                self.servers.single().restart().await;
            }
            Fault::FillMemory(time) => {
                self.servers.single().config_set("maxmemory", "1").await;
                sleep(time).await;
                self.servers.single().config_set("maxmemory", "0").await;
            }
            Fault::SetClockBack(time) => self.servers.single().set_clock(|behind| behind + time),
            Fault::SetClockForward(time) => {
                self.servers
                    .single()
                    .set_clock(|behind| behind.saturating_sub(time));
            }
            Fault::CloseConnections => self.servers.close_connections().await,
            Fault::FlushScripts => self.servers.flush_scripts().await,
            Fault::PauseChild(child, time) => {
                self.children[child].process.pause();
                sleep(time).await;
                self.children[child].process.resume();
            }
            Fault::StallHolder(child, time) => {
                let [holder, waiter] =
                    [(child + 1) % CHILDREN, child].map(|at| &self.children[at].process);
                hand_off::stall(holder, waiter, self.faults.sum(), time).await;
            }
            Fault::ReplaceChild(index) => {
                self.children[index].process.kill();
                self.counts.add_all(&self.children[index].counts());
                self.children[index] = self.start_child(index).await;
            }
        }
    }

    /// Returns the token prefix of each child.
    fn owners(&self) -> Vec<&str> {
        self.children.iter().map(|child| &*child.owner).collect()
    }

    /// Returns the token prefixes for which a new primary must grant a lock before the old primary
    /// returns.
    fn followers(&self) -> Vec<&str> {
        match (self.lock, self.topology) {
            // The old primary can restart empty and still act as a primary. A child whose
            // subscriptions were black-holed could reconnect to it, and lose its leases there.
            (Lock::Product, Topology::Sentinel) => self.owners(),
            // A restarted Cluster node rejects requests until it has learned of the failover.
            (Lock::Product, Topology::Cluster) => Vec::new(),
            // The empty prefix matches any child.
            _ => vec![""],
        }
    }

    /// After the last fault, checks that calls succeed again and then runs the workload without
    /// faults. Returns the tokens that were in Redis once all delayed requests had arrived.
    /// `assert_no_tokens_left` ignores these tokens, because a delayed request may have written one
    /// long after its caller gave up.
    async fn settle(&mut self) -> Vec<String> {
        self.servers.wait_for_roles().await;
        self.watch_until(
            self.began.elapsed() + Duration::from_millis(LONGEST_DELAY) + POLL_INTERVAL,
        )
        .await;
        let late = self.servers.all_tokens().await;
        self.watch_until_recovered(LONGEST_OUTAGE).await;
        self.watch_quiet_period().await;
        self.watch_until_contended().await;
        late
    }

    /// Shuts the children down and collects their results.
    async fn end(mut self) -> Outcome {
        let late = if self.lock == Lock::Product {
            self.settle().await
        } else {
            Vec::new()
        };
        let took = self.began.elapsed();
        self.open_fault_window();
        self.children
            .iter()
            .for_each(|child| child.process.write_line("end"));
        if self.lock == Lock::Product {
            // Drop some replies during the shutdown, so that the library has to clean up keys that
            // it may have acquired. The last calls use long ttls, so a key that it misses still
            // exists when the leak check runs.
            self.network
                .inject(Target::Everyone, NetworkFault::CutReplies(6))
                .await;
        }
        for child in &self.children {
            let status = child.process.wait(LONGEST_EXIT).await;
            assert!(status.success(), "a process exited with {status}");
            if self.lock == Lock::Product {
                assert_no_tokens_left(&self.servers, &child.owner, &late).await;
            }
        }
        for child in std::mem::take(&mut self.children) {
            // A child's last output may arrive after it has exited.
            child.process.wait_for_line(SHUTDOWN_COMPLETE).await;
            self.counts.add_all(&child.counts());
        }
        if self.lock == Lock::Product {
            // Keys of killed processes and of late requests disappear when they expire.
            let longest =
                Duration::from_millis(LONGEST_DELAY) + self.topology.longest_ttl() + SLACK;
            wait_until_no_locks(&self.servers, longest).await;
            assert_all_keys_expire(&self.servers).await;
        }
        self.close_fault_window();
        let calls = CallHistory::load(&call_log_file(&self.file));
        let history = self.history();
        let contention = self.contention(&history);
        let Self {
            lock,
            topology,
            scale,
            began,
            faults,
            counts,
            ..
        } = self;
        Outcome {
            lock,
            topology,
            scale,
            took,
            began,
            faults,
            counts,
            history,
            calls,
            contention,
        }
    }
}

pub(crate) async fn assert_all_keys_expire(servers: &Servers) {
    let found = servers.keys_without_expiry().await;
    assert!(found.is_empty(), "keys without an expiry: {found:?}");
}

/// Asserts that Redis has no lock or queue entry whose token starts with `owner`. Ignores the
/// tokens in `late`, which delayed requests may have written.
pub(crate) async fn assert_no_tokens_left(servers: &Servers, owner: &str, late: &[String]) {
    let mut left = servers.all_tokens().await;
    left.retain(|token| token.starts_with(owner) && !late.contains(token));
    assert!(
        left.is_empty(),
        "a process shut down cleanly but left tokens behind: {left:?}"
    );
}

pub(crate) async fn wait_until_no_locks(servers: &Servers, longest: Duration) {
    let are_gone = async || servers.lock_keys().await.is_empty();
    eventually("the keys of all locks are gone", longest, are_gone).await;
}

impl Child {
    pub(crate) fn new(process: Process, owner: String) -> Self {
        let now = Instant::now();
        Self {
            process,
            owner,
            lines: 0,
            last_report: now,
            ran: 0,
            last_acquired: now,
        }
    }

    fn counts(&self) -> Counts {
        Counts::last_of(&self.process.lines())
    }

    /// Restarts the starvation timer after a fault, so that the fault's duration does not count.
    fn reset_progress(&mut self) {
        self.ran = self.counts().get("ran");
        self.last_acquired = Instant::now();
    }

    /// Asserts that the child is running and making progress.
    pub(crate) fn check_progress(&mut self, began: Instant) {
        let now = began.elapsed().as_secs_f64();
        if let Some(status) = self.process.exit_status() {
            panic!("a process exited unexpectedly at {now:.3} s ({status}); see its output above");
        }
        let lines = self.process.lines().len();
        if lines > self.lines {
            self.lines = lines;
            self.last_report = Instant::now();
        }
        assert!(
            self.last_report.elapsed() < PATIENCE,
            "a process sent no report for {PATIENCE:?} at {now:.3} s"
        );
        let ran = self.counts().get("ran");
        if ran > self.ran {
            self.ran = ran;
            self.last_acquired = Instant::now();
        }
        let outage = self.last_acquired.elapsed();
        assert!(
            outage < LONGEST_OUTAGE,
            "a process acquired no lock for {outage:?} at {now:.3} s"
        );
    }
}
