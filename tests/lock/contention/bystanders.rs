//! Random workloads in which the wait queue must not refuse or delay a caller whose keys are free
//! (guarantees 4 and 10). `BYSTANDERS_SEED=N` selects other workloads.

use std::env;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use lock_runtime::{Key, LockError, LockManager, LockRequest};
use tests::bystanders::{MARGIN, RESERVATION, check};
use tests::call_log::{CallHistory, CallLog};
use tests::history::Mode;
use tests::managers::{patient, patient_connection};
use tests::process::one_at_a_time;
use tests::random::Random;
use tests::server::RedisServer;
use tests::temp_dir;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

const TTL: Duration = Duration::from_mins(2);
const MANAGERS: usize = 6;
/// How long a caller may wait for keys that have no holder, beyond the checker's margin for load.
const LONGEST_IDLE: Duration = Duration::from_millis(400);
const LONG_HOLD: Duration = Duration::from_secs(4);
/// How long the workload keeps starting new calls. This is longer than `LONG_HOLD`, so that some
/// new calls compete with the waiters that queued up while a key was held for `LONG_HOLD`.
const LENGTH: Duration = Duration::from_millis(4500);
const WAITS_MS: [u64; 6] = [0, 0, 100, 500, 2000, 3000];

/// Each entry is a number of key groups, and the longest pause in milliseconds between two calls in
/// each of those groups. Frequent calls build up queues. Rare calls leave keys idle, so that an
/// incorrect `Busy` error cannot be explained by a recent holder.
const GROUPS: [(u64, u64); 3] = [(2, 40), (6, 150), (24, 400)];
const KEYS_PER_GROUP: u64 = 8;

/// A test repeats its workload until this many calls have been checked, and fails if that takes
/// longer than `TIME_LIMIT`. Calls made while the machine stalls cannot be checked.
const ENOUGH_CALLS: usize = 1000;
const TIME_LIMIT: Duration = Duration::from_mins(5);
/// On a busy machine, the workload itself can cause the stalls. So a round in which most calls were
/// skipped does not count, and the next one runs half as many groups of keys, down to one in this
/// many. The lightest rounds always count, because their stalls have another cause.
const MAX_STRIDE: u64 = 8;

/// One run of a workload, on keys that no other round uses.
#[derive(Clone, Copy)]
struct Round {
    seed: u64,
    number: u64,
    /// The round runs one group of keys in this many.
    stride: u64,
}

/// A call and the behaviour of its body.
#[derive(Clone)]
struct Plan {
    keys: Vec<u64>,
    mode: Mode,
    wait: Duration,
    hold: Duration,
    cancel_after: Option<Duration>,
    /// Calls that the body makes one after another, for other keys.
    nested: Vec<Plan>,
}

impl Plan {
    fn single(key: u64, mode: Mode, hold: Duration) -> Self {
        Self {
            keys: vec![key],
            mode,
            wait: Duration::ZERO,
            hold,
            cancel_after: None,
            nested: Vec::new(),
        }
    }

    fn key_names(&self) -> Vec<String> {
        self.keys.iter().map(u64::to_string).collect()
    }
}

/// Randomly generates the calls for one group of keys.
struct Planner {
    random: Random,
    /// The first key of the group, which is held for `LONG_HOLD`.
    long_key: u64,
    /// The keys of all calls so far.
    used: Vec<Vec<u64>>,
}

impl Planner {
    /// Returns all calls of the group, each with its start time and the index of its manager.
    fn schedule(mut self, longest_pause: u64) -> Vec<(Duration, usize, Plan)> {
        let mode = if self.random.one_in(3) {
            Mode::Shared
        } else {
            Mode::Exclusive
        };
        let nested = (0..4).map(|_| self.plan(&[self.long_key])).collect();
        let long_hold = Plan {
            nested,
            wait: TTL,
            ..Plan::single(self.long_key, mode, LONG_HOLD)
        };
        let mut start = self.random.millis(0, 200);
        let mut calls = vec![(start, self.random.index(MANAGERS), long_hold)];
        while start < LENGTH {
            start += self.random.millis(0, longest_pause);
            calls.push((start, self.random.index(MANAGERS), self.plan(&[])));
        }
        calls
    }

    /// Returns a call that uses none of the keys of the enclosing call.
    fn plan(&mut self, outer_keys: &[u64]) -> Plan {
        let (count, mode) = match self.random.below(10) {
            0..3 => (1, Mode::Exclusive),
            3..5 => (1, Mode::Shared),
            5 => (1, Mode::Permits(2)),
            6..9 => (2, Mode::Exclusive),
            _ => (3, Mode::Exclusive),
        };
        let keys = self.draw_keys(count, outer_keys);
        let is_nesting = outer_keys.is_empty() && self.random.one_in(8);
        let nested = if is_nesting {
            vec![self.plan(&keys)]
        } else {
            Vec::new()
        };
        let random = &mut self.random;
        let wait = Duration::from_millis(WAITS_MS[random.index(WAITS_MS.len())]);
        let hold = if random.one_in(10) {
            random.millis(100, 400)
        } else {
            random.millis(0, 10)
        };
        let cancel_after = random.one_in(5).then(|| random.millis(0, 200));
        Plan {
            keys,
            mode,
            wait,
            hold,
            cancel_after,
            nested,
        }
    }

    /// Picks `count` random keys that are not in `outer_keys`. It prefers `long_key` and the keys
    /// of recent calls, so that calls share keys even in a group with few calls.
    fn draw_keys(&mut self, count: usize, outer_keys: &[u64]) -> Vec<u64> {
        let mut candidates = Vec::new();
        if self.random.one_in(if count > 1 { 2 } else { 10 }) {
            candidates.push(self.long_key);
        }
        if !self.used.is_empty() && !self.random.one_in(3) {
            let recent = self.used.len() - 1 - self.random.index(self.used.len().min(4));
            candidates.extend(self.used[recent].iter().rev());
        }
        let mut keys = Vec::new();
        let mut candidates = candidates.into_iter();
        while keys.len() < count {
            let key = candidates
                .next()
                .unwrap_or_else(|| self.long_key + self.random.below(KEYS_PER_GROUP));
            if !outer_keys.contains(&key) && !keys.contains(&key) {
                keys.push(key);
            }
        }
        self.used.push(keys.clone());
        keys
    }
}

#[derive(Clone)]
struct Caller {
    locks: LockManager,
    log: CallLog,
}

impl Caller {
    fn request(&self, plan: &Plan) -> LockRequest {
        let request = match &plan.key_names()[..] {
            [key] => self.locks.lock(Key::verbatim(key), TTL),
            keys => self.locks.lock_all(keys.iter().map(Key::verbatim), TTL),
        };
        match plan.mode {
            Mode::Exclusive => request.wait(plan.wait),
            Mode::Shared => request.wait(plan.wait).shared(),
            Mode::Permits(limit) => request.wait(plan.wait).permits(limit),
        }
    }

    /// Makes a call. If the call is cancelled, the caller immediately requests a read lock on its
    /// first key, without `wait`.
    fn call<'a>(&'a self, plan: &'a Plan) -> BoxFuture<'a, ()> {
        async move {
            if timeout(plan.cancel_after.unwrap_or(TTL), self.run(plan))
                .await
                .is_err()
            {
                self.run(&Plan::single(plan.keys[0], Mode::Shared, Duration::ZERO))
                    .await;
            }
        }
        .boxed()
    }

    async fn run(&self, plan: &Plan) {
        let record = self.log.begin(&plan.key_names(), plan.mode, plan.wait);
        let body = async {
            record.granted();
            tokio::join!(sleep(plan.hold), self.make_nested_calls(plan));
            Ok::<_, LockError>(())
        };
        if let Err(error) = self.request(plan).release_on_cancel().run(body).await {
            assert!(error.is_busy(), "{error}");
            record.failed(&error);
        }
    }

    async fn make_nested_calls(&self, plan: &Plan) {
        if !matches!(plan.mode, Mode::Permits(_)) {
            let reentered = self
                .request(plan)
                .run(async { Ok::<_, LockError>(()) })
                .await;
            reentered.expect("a nested call re-enters the lock, whoever waits for it");
        }
        for nested in &plan.nested {
            self.call(nested).await;
            sleep(plan.hold / 8).await;
        }
    }
}

/// The keys form independent groups. In each group one key is held for a long time, while several
/// managers make calls in every mode on overlapping keys.
async fn calls_beside_long_holds(callers: &[Caller], round: Round) {
    let mut calls = JoinSet::new();
    let pauses = GROUPS
        .into_iter()
        .flat_map(|(count, pause)| (0..count).map(move |_| pause));
    let groups = (round.number * 100..).zip(pauses);
    // Successive rounds select different groups.
    let is_selected = |group: u64| (group % 100 + round.number).is_multiple_of(round.stride);
    for (group, longest_pause) in groups.filter(|(group, _)| is_selected(*group)) {
        let planner = Planner {
            random: Random::new(round.seed, group),
            long_key: group * 100,
            used: Vec::new(),
        };
        for (start, manager, plan) in planner.schedule(longest_pause) {
            let caller = callers[manager].clone();
            calls.spawn(async move {
                sleep(start).await;
                caller.call(&plan).await;
            });
        }
    }
    calls.join_all().await;
}

/// In each group of two keys, every manager has tasks that loop over calls for one key, the other,
/// or both.
async fn mixed_loops(callers: &[Caller], round: Round) {
    const PAIRS: u64 = 3;
    const TASKS: usize = 3;
    let end = Instant::now() + LENGTH;
    let mut tasks = JoinSet::new();
    let first = round.number * PAIRS;
    for pair in first..first + PAIRS.div_ceil(round.stride) {
        let choices = [
            vec![pair * 2],
            vec![pair * 2 + 1],
            vec![pair * 2, pair * 2 + 1],
        ];
        for caller in callers.iter().flat_map(|caller| [caller; TASKS]) {
            let mut random = Random::new(round.seed, round.number * 1000 + tasks.len() as u64);
            let (caller, choices) = (caller.clone(), choices.clone());
            tasks.spawn(async move {
                while Instant::now() < end {
                    let plan = Plan {
                        keys: choices[random.index(choices.len())].clone(),
                        wait: Duration::from_secs(2),
                        ..Plan::single(0, Mode::Exclusive, random.millis(5, 15))
                    };
                    caller.run(&plan).await;
                }
            });
        }
    }
    tasks.join_all().await;
}

#[tokio::test]
async fn calls_for_free_keys_are_not_rejected_or_delayed_by_the_wait_queue() {
    assert_no_bystanders(calls_beside_long_holds).await;
}

#[tokio::test]
async fn keys_are_not_left_idle_if_processes_mix_single_key_and_multi_key_calls() {
    assert_no_bystanders(mixed_loops).await;
}

/// Runs `workload` in rounds, and checks the calls of each round.
async fn assert_no_bystanders(workload: impl AsyncFn(&[Caller], Round)) {
    let seed = env::var("BYSTANDERS_SEED")
        .map_or(1, |seed| seed.parse().expect("BYSTANDERS_SEED is a number"));
    let _alone = one_at_a_time().await;
    let server = RedisServer::start().await;
    let mut managers = Vec::new();
    for _ in 0..MANAGERS {
        // On a starved machine, replies wait in the sockets while this one thread works off all
        // managers' calls. A request that stalls while the thread is free still fails the check
        // for idle keys.
        let builder = patient().connect_timeout(TTL).response_timeout(TTL);
        managers.push(builder.connect(&server.url()).await.unwrap());
    }
    let connection = patient_connection(&server.client()).await;
    let ping = || {
        let mut connection = connection.clone();
        async move { redis::cmd("PING").exec_async(&mut connection).await.is_ok() }
    };

    let deadline = Instant::now() + TIME_LIMIT;
    let mut round = Round {
        seed,
        number: 0,
        stride: 1,
    };
    let mut checked = 0;
    while checked < ENOUGH_CALLS {
        assert!(
            Instant::now() < deadline,
            "only {checked} calls could be checked in {TIME_LIMIT:?}, because the machine or the \
             library kept stalling"
        );
        let directory = temp_dir();
        let path = directory.path().join("calls");
        let callers: Vec<_> = (0..)
            .zip(managers.iter().cloned())
            .map(|(number, locks)| Caller {
                locks,
                log: CallLog::open(&path, number),
            })
            .collect();
        tokio::select! {
            () = callers[0].log.watch_for_stalls(&ping) => {}
            () = workload(&callers, round) => {}
        }

        let mut history = CallHistory::load(&path);
        // The checker allows one unclaimed reservation after a long stall. But all managers stall
        // together here, and stalled waiters may delay the others by 2 s (guarantee 10).
        for stall in &mut history.disturbances {
            if stall.end >= stall.start + MARGIN {
                stall.end += RESERVATION;
            }
        }
        let verdict = check(&history, LONGEST_IDLE);
        let summary = format!("seed {seed}, round {}: {verdict}", round.number);
        println!("{summary}");
        round.number += 1;
        if verdict.skipped > verdict.calls && round.stride < MAX_STRIDE {
            // The few calls between the stalls still meet their backlog, so they prove nothing.
            round.stride *= 2;
            continue;
        }

        let findings = verdict.findings.iter().take(8);
        let examples: Vec<_> = findings
            .map(|finding| format!("A call {}", finding.describe(&history)))
            .collect();
        assert!(examples.is_empty(), "{summary}\n{}", examples.join("\n"));
        checked += verdict.calls;
    }
}
