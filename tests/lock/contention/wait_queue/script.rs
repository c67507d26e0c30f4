//! Runs the real `queue.lua` through seeded random steps, and checks the properties of
//! `tests/model/queue.rs` after each. `script.lua` simulates the clock and the subscribers, so a
//! seed always gives the same run.

use std::collections::{BTreeMap, BTreeSet};

use lock_runtime::redis::aio::MultiplexedConnection;
use lock_runtime::redis::{self, Value};
use tests::history::Mode;
use tests::locks::hold;
use tests::managers::{patient_behind_a_proxy, patient_connection};
use tests::random::Random;

use super::*;

const SEEDS: u64 = 40;
const STEPS: usize = 120;
const PROCESSES: usize = 5;
const PERMITS: u32 = 2;
/// Times are in milliseconds of the simulated clock.
const LEASE: u64 = 3_000;
const RESERVATION: u64 = 900;
const ENTRY_LIFE: u64 = 2_000;
const POLL: u64 = 1_000;

const EXCLUSION: &str = "conflicting leases do not overlap";
const FULL_LEASE: &str = "the key outlasts each lease";
const NEW_FENCE: &str = "fencing tokens increase";
const ORDER: &str = "nobody overtakes a waiter";
const PASSED_ON: &str = "a waiter that fits gets a reservation immediately";
const NOTIFIED: &str = "a reservation is brief, and its waiter is notified";
const NO_ORPHAN: &str = "a caller that has left has no entry or reservation";
const PROGRESS: &str = "all live waiters are served";

/// The property that was violated.
type Checked = Result<(), &'static str>;

fn require(property: &'static str, holds: bool) -> Checked {
    holds.then_some(()).ok_or(property)
}

#[derive(Clone, Debug)]
struct Caller {
    token: String,
    mode: Mode,
    stage: Stage,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Stage {
    Idle,
    Waiting,
    Running { until: u64 },
    Dead,
}

impl Caller {
    fn suffix(&self) -> String {
        let mode = match self.mode {
            Mode::Exclusive => "exclusive",
            Mode::Shared => "shared",
            Mode::Permits(_) => "permit",
        };
        format!(" reserved {mode} 1")
    }

    fn value(&self) -> String {
        self.token.clone() + &self.suffix()
    }

    fn channel(&self) -> String {
        let digits: Vec<_> = self.token.bytes().map(|byte| byte.to_string()).collect();
        format!("queue:{}", digits.join(":"))
    }

    fn arguments(&self) -> Vec<(&'static str, String)> {
        let mut arguments = vec![("suffix", self.suffix())];
        match self.mode {
            Mode::Exclusive => {}
            Mode::Shared => arguments.push(("limit", "0".into())),
            Mode::Permits(limit) => arguments.push(("limit", limit.to_string())),
        }
        arguments.extend((self.stage != Stage::Idle).then(|| ("queued", "1".into())));
        arguments
    }

    fn fits_beside(&self, others: &[&Self]) -> bool {
        match self.mode {
            _ if others.iter().any(|other| other.mode == Mode::Exclusive) => false,
            Mode::Exclusive => others.is_empty(),
            Mode::Shared => true,
            Mode::Permits(limit) => others.len() < limit as usize,
        }
    }
}

/// What Redis holds after a step.
#[derive(Default)]
struct Stored {
    /// The tokens and reservations in the lock, and when each expires.
    members: BTreeMap<String, u64>,
    /// The value and the deadline of each entry.
    queue: Vec<(String, u64)>,
}

struct Run {
    connection: MultiplexedConnection,
    script: String,
    random: Random,
    /// The mode of the callers that are not writers.
    other_mode: Mode,
    /// The reservations so far, until their waiters join the queue again.
    reserved: BTreeSet<String>,
    now: u64,
    /// All callers so far. The current one of each process is listed in `processes`.
    callers: Vec<Caller>,
    processes: [usize; PROCESSES],
    stored: Stored,
    fence: i64,
    claims: usize,
}

impl Run {
    /// Starts a new call in a process, and returns the caller's index.
    fn new_caller(&mut self, process: usize, mode: Mode) -> usize {
        let number = self.callers.len();
        self.processes[process] = number;
        self.callers.push(Caller {
            token: match mode {
                Mode::Permits(limit) => format!("t{number}. of {limit}"),
                _ => format!("t{number}."),
            },
            mode,
            stage: Stage::Idle,
        });
        number
    }

    fn caller_of(&self, value: &str) -> &Caller {
        let is_owner = |caller: &&Caller| value.starts_with(&caller.token);
        self.callers.iter().find(is_owner).expect("a known token")
    }

    /// Returns the entries whose waiters are alive and have renewed them in time.
    fn live(&self) -> impl Iterator<Item = &String> {
        let is_live = |(value, deadline): &&(String, u64)| {
            *deadline > self.now && self.caller_of(value).stage != Stage::Dead
        };
        self.stored
            .queue
            .iter()
            .filter(is_live)
            .map(|(value, _)| value)
    }

    /// Runs the script, checks what it has changed, and returns its reply.
    async fn call(
        &mut self,
        keys: usize,
        args: &[(&str, String)],
    ) -> Result<Vec<Value>, &'static str> {
        let alive = self.callers.iter().filter(|it| it.stage != Stage::Dead);
        let listeners: String = alive.map(|caller| caller.channel() + ";").collect();
        let mut eval = redis::cmd("EVAL");
        eval.arg((
            &self.script,
            3,
            KEY,
            QUEUE,
            "fence",
            self.now,
            listeners,
            keys,
            args,
        ));
        let (reply, messages, members, queue): (Vec<Value>, Vec<String>, _, Vec<String>) =
            eval.query_async(&mut self.connection).await.unwrap();
        let parse = |entry: &String| {
            let parts: Vec<_> = entry.splitn(3, ' ').collect();
            (parts[2].to_owned(), parts[1].parse().unwrap())
        };
        let queue = queue.iter().map(parse).collect();
        let before = std::mem::replace(&mut self.stored, Stored { members, queue });

        let requester = args.iter().find(|(name, _)| *name == "token");
        let waiting: Vec<_> = self.live().collect();
        let waited = before.queue.iter().map(|(value, _)| value);
        let stayed: Vec<_> = waited.filter(|it| waiting.contains(it)).collect();
        require(ORDER, waiting.starts_with(&stayed))?;
        for (value, expiry) in &self.stored.members {
            let caller = self.caller_of(value);
            let is_requester = requester.is_some_and(|(_, token)| *token == caller.token);
            // A late claim overtakes nobody who was waiting before it.
            if before.members.contains_key(value) || self.reserved.contains(&caller.value()) {
                continue;
            }
            let mut ahead = before
                .queue
                .iter()
                .take_while(|(it, _)| *it != caller.value());
            let is_overtaken = |(it, _): &(String, u64)| stayed.contains(&it);
            require(ORDER, !ahead.any(is_overtaken))?;
            if *value != caller.token {
                let is_notice = |text: &String| text.starts_with("0 ") && text.ends_with(value);
                let is_told = is_requester || messages.iter().any(is_notice);
                require(NOTIFIED, is_told && *expiry <= self.now + RESERVATION)?;
            }
        }
        self.reserved.extend(self.stored.members.keys().cloned());
        for (value, _) in &self.stored.queue {
            self.reserved.remove(value);
        }
        Ok(reply)
    }

    /// Makes a request, and releases the lock of `holder` in the same call.
    async fn request(&mut self, at: usize, waits: bool, holder: Option<usize>) -> Checked {
        let caller = self.callers[at].clone();
        let mut args = caller.arguments();
        args.extend([
            ("token", caller.token.clone()),
            ("ttl", LEASE.to_string()),
            ("fence_expiry", "1000000".into()),
            ("channel", caller.channel()),
            ("entry_life", ENTRY_LIFE.to_string()),
        ]);
        args.extend(waits.then(|| ("waits", "1".into())));
        if let Some(holder) = holder {
            args.extend(self.leave(holder));
        }
        let expiry = self.stored.members.get(&caller.value());
        let is_claim = expiry.is_some_and(|expiry| *expiry > self.now);
        let is_writer = caller.mode == Mode::Exclusive;
        let reply = self.call(2 + usize::from(is_writer), &args).await?;
        self.callers[at].stage = match reply[..] {
            [Value::Int(0), Value::Int(fence), ..] => {
                if is_writer {
                    require(NEW_FENCE, fence > std::mem::replace(&mut self.fence, fence))?;
                }
                self.claims += usize::from(is_claim);
                let until = self.now + LEASE;
                Stage::Running { until }
            }
            [_, ..] if waits => Stage::Waiting,
            _ => Stage::Idle,
        };
        // A newcomer reserves nothing, because the first waiter is about to retry.
        self.check(caller.stage == Stage::Waiting || !waits)
    }

    /// Ends a call, and returns the arguments of its release.
    fn leave(&mut self, at: usize) -> [(&'static str, String); 2] {
        self.callers[at].stage = Stage::Idle;
        let token = self.callers[at].token.clone();
        [("release", token), ("window_every", "173".into())]
    }

    /// Ends a body or a wait. A lock that has been busy `since` long ago gets a free window, and one
    /// that has just become busy gets an open hand-off.
    async fn release(&mut self, at: usize, since: Option<u64>) -> Checked {
        let mut args = self.callers[at].arguments();
        args.extend(self.leave(at));
        args.extend(since.map(|since| ("since", since.to_string())));
        args.extend(since.map(|_| ("open", "1".into())));
        self.call(2, &args).await?;
        let first = self.live().next().map(|it| self.caller_of(it).mode);
        let may_be_open = since.is_some() && first == Some(Mode::Exclusive);
        self.check(since != Some(0) && !may_be_open)
    }

    fn check(&self, has_advanced: bool) -> Checked {
        let Stored { members, queue } = &self.stored;
        let mut running = Vec::new();
        for caller in &self.callers {
            if let Stage::Running { until } = caller.stage
                && until > self.now
            {
                require(EXCLUSION, caller.fits_beside(&running))?;
                require(FULL_LEASE, members.get(&caller.token) >= Some(&until))?;
                running.push(caller);
            }
        }
        let mut values = members.keys().chain(queue.iter().map(|(value, _)| value));
        require(
            NO_ORPHAN,
            values.all(|value| self.caller_of(value).stage != Stage::Idle),
        )?;
        let holders: Vec<_> = members.keys().map(|value| self.caller_of(value)).collect();
        let first = self.live().next().map(|it| self.caller_of(it));
        let first_fits = first.is_some_and(|first| first.fits_beside(&holders));
        require(PASSED_ON, !(has_advanced && first_fits))
    }

    async fn random_step(&mut self) -> Checked {
        let process = self.random.index(PROCESSES);
        let at = self.processes[process];
        let is_writer = self.callers[at].mode == Mode::Exclusive;
        match (self.callers[at].stage, self.random.below(12)) {
            (_, 0) => self.now += 100 * (1 + self.random.below(12)),
            (Stage::Idle | Stage::Dead, choice) => {
                let mode = [Mode::Exclusive, self.other_mode][self.random.index(2)];
                let at = self.new_caller(process, mode);
                self.request(at, choice > 2, None).await?;
            }
            (_, 1) => self.callers[at].stage = Stage::Dead,
            (Stage::Waiting, choice @ 3..) => self.request(at, choice > 3, None).await?,
            (Stage::Running { .. }, 2..5) if is_writer => {
                let next = self.new_caller(process, Mode::Exclusive);
                self.request(next, true, Some(at)).await?;
            }
            (_, 5) => self.release(at, Some(0)).await?,
            (_, 6..9) => self.release(at, Some(self.now)).await?,
            _ => self.release(at, None).await?,
        }
        Ok(())
    }

    /// Lets all bodies end. Waiters claim their reservations, and poll if nobody else can act. A dead
    /// holder may delay them by its lease.
    async fn serve_all(&mut self) -> Checked {
        let deadline = self.now + LEASE + POLL;
        let mut polls = false;
        while self.now <= deadline {
            let mut has_progressed = false;
            for at in self.processes {
                let caller = &self.callers[at];
                let is_reserved = self.stored.members.contains_key(&caller.value());
                match caller.stage {
                    Stage::Running { .. } => self.release(at, None).await?,
                    Stage::Waiting if polls || is_reserved => self.request(at, true, None).await?,
                    _ => continue,
                }
                has_progressed |= self.callers[at].stage != Stage::Waiting;
            }
            let is_waiting = |at: &usize| self.callers[*at].stage == Stage::Waiting;
            if !self.processes.iter().any(is_waiting) {
                return Ok(());
            }
            polls = !has_progressed;
            self.now += if polls { POLL / 2 } else { 0 };
        }
        Err(PROGRESS)
    }
}

/// Returns a server, and the script as the library sends it.
async fn queue_script() -> (RedisServer, String) {
    let (server, proxy, locks) = patient_behind_a_proxy().await;
    server.call::<()>(&["SCRIPT", "FLUSH"]).await;
    release(hold(locks.lock("order:1", TTL).shared()).await).await;
    let upload = proxy.wait_for_where(|command| command.is("EVAL") && command.is_script_on(QUEUE));
    let script = upload.await.words().remove(1);
    (server, script)
}

/// Returns the number of claimed reservations, or the first violated property and its seed.
async fn explore(server: &RedisServer, script: &str) -> Result<usize, (&'static str, u64)> {
    let mut claims = 0;
    for seed in 0..SEEDS {
        server.call::<()>(&["FLUSHALL"]).await;
        let mut run = Run {
            connection: patient_connection(&server.client()).await,
            script: include_str!("script.lua").replace("SCRIPT", script),
            random: Random::new(seed, 0),
            other_mode: if seed % 2 == 0 {
                Mode::Shared
            } else {
                Mode::Permits(PERMITS)
            },
            reserved: BTreeSet::new(),
            now: 1_000_000,
            callers: Vec::new(),
            processes: [0; PROCESSES],
            stored: Stored::default(),
            fence: 0,
            claims: 0,
        };
        run.new_caller(0, Mode::Exclusive);
        let steps = async {
            for _ in 0..STEPS {
                run.random_step().await?;
            }
            run.serve_all().await
        };
        steps.await.map_err(|property| (property, seed))?;
        claims += run.claims;
    }
    Ok(claims)
}

#[tokio::test]
async fn queue_script_keeps_the_properties_of_the_model() {
    let (server, script) = queue_script().await;
    let claims = explore(&server, &script).await.unwrap();
    assert!(claims > 100, "only {claims} reservations were claimed");
}

/// Negative control.
#[tokio::test]
async fn each_property_detects_a_broken_script() {
    let (server, script) = queue_script().await;
    for (correct, broken, property) in [
        (
            "{args.token, args.ttl, args.limit,",
            "{args.token, args.ttl, '0',",
            EXCLUSION,
        ),
        (
            "{args.token, args.ttl, key_count,",
            "{args.token, '900', key_count,",
            FULL_LEASE,
        ),
        ("math.max(fence + 1, ", "math.max(fence, ", NEW_FENCE),
        ("'RPUSH'", "'LPUSH'", ORDER),
        (
            "local is_behind = lock.has_waiters",
            "local is_behind = false",
            ORDER,
        ),
        (
            "advance(lock, not is_left_free)\nnotify_first",
            "notify_first",
            PASSED_ON,
        ),
        ("if not is_own then", "if false then", NOTIFIED),
        (
            "local RESERVATION = 900",
            "local RESERVATION = 2000",
            NOTIFIED,
        ),
        ("if reservation then", "if false then", NO_ORPHAN),
        (
            "{args.token, args.ttl, key_count,",
            "{args.token, '60000', key_count,",
            PROGRESS,
        ),
    ] {
        assert!(script.contains(correct), "{correct}");
        let found = explore(&server, &script.replace(correct, broken)).await;
        assert_eq!(
            found.map_err(|(property, _)| property),
            Err(property),
            "{broken}"
        );
    }
}
