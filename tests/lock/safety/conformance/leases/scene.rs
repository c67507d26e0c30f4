//! One case of the table: a manager behind proxies, and the checks of what its caller gets.

use std::cell::RefCell;
use std::ops::Range;
use std::time::{Duration, Instant};

use lock_runtime::{Key, Lease, LockError, LockErrorKind, LockManager, LockRequest};
use tests::managers::{patient, patient_connection};
use tests::proxy::{Command, Fault, Flow, Proxy};
use tests::quorum::url_through;
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};

use super::{Condition, FREE, Kind, LONG_TTL, LOST, Link, SHORT_TTL, UNACKNOWLEDGED};

pub(super) const LATENCY: Duration = Duration::from_millis(10);
/// Redis rounds to milliseconds when it sets an expiry and when it reports one.
const ROUNDING: Duration = Duration::from_millis(3);

/// The bounds of a time that was measured between two readings of the clock.
type Bounds = Range<Instant>;

pub(super) struct Scene<'a> {
    pub(super) link: Link,
    pub(super) kind: Kind,
    pub(super) condition: Condition,
    pub(super) locks: LockManager,
    pub(super) names: Vec<String>,
    pub(super) servers: &'a [RedisServer],
    pub(super) proxies: Vec<Proxy>,
    /// The keys that [`Scene::apply_condition`] has written, by server.
    foreign: RefCell<Vec<Option<StoredKey>>>,
}

/// The value of a key and its expiry.
type StoredKey = (Vec<u8>, Bounds);

impl<'a> Scene<'a> {
    pub(super) async fn start(
        servers: &'a [RedisServer],
        link: Link,
        kind: Kind,
        condition: Condition,
    ) -> Self {
        let proxy = |server: &RedisServer| Proxy::start(server.port());
        let proxies: Vec<_> = servers.iter().map(proxy).collect();
        let url = proxies[0].url();
        let locks = match link {
            Link::Resp3 => patient().connect(&url).await,
            Link::Resp2 => patient().connect(&format!("{url}?protocol=2")).await,
            Link::UserSupplied => {
                let client = redis::Client::open(url).unwrap();
                Ok(patient().build_on(patient_connection(&client).await))
            }
            Link::Replicated => {
                proxies[0].every_where(is_wait, Fault::Reply(b":2\r\n".into()));
                let builder = patient().replicas(2).replicas_within(LATENCY);
                builder.connect(&url).await
            }
            Link::Quorum => patient().connect(&url_through(&proxies)).await,
        };
        let locks = locks.unwrap();
        if link == Link::Quorum {
            let is_connected = async || {
                locks
                    .topology()
                    .servers
                    .iter()
                    .all(|server| server.is_connected)
            };
            eventually("every server is connected", PATIENCE, is_connected).await;
        }
        let keys = 1 + 2 * usize::from(matches!(kind, Kind::MultiKey | Kind::SharedMultiKey));
        let name = |index| format!("{kind:?}:{condition:?}:{index}");
        Self {
            link,
            kind,
            condition,
            locks,
            names: (0..keys).map(name).collect(),
            servers,
            proxies,
            foreign: RefCell::default(),
        }
    }

    pub(super) fn ttl(&self) -> Duration {
        match self.condition {
            Condition::SlowRequests => SHORT_TTL,
            _ => LONG_TTL,
        }
    }

    /// Returns the request of the caller under test.
    pub(super) fn caller(&self, ttl: Duration) -> LockRequest {
        let request = self
            .locks
            .lock_all(self.names.iter().map(Key::verbatim), ttl)
            .tag("caller");
        match self.kind {
            Kind::Plain | Kind::MultiKey => request,
            Kind::Fenced => request.fenced(),
            Kind::Shared | Kind::SharedMultiKey => request.shared(),
            Kind::Permit => request.permits(2),
        }
    }

    pub(super) fn is_free(&self) -> bool {
        FREE.contains(&self.condition)
    }

    pub(super) fn is_exclusive(&self) -> bool {
        matches!(self.kind, Kind::Plain | Kind::Fenced | Kind::MultiKey)
    }

    pub(super) fn has_queue(&self) -> bool {
        matches!(self.link, Link::Resp3 | Link::Replicated)
    }

    /// Returns the key that the condition changes. Its position differs between the conditions and
    /// between the links.
    pub(super) fn deciding_key(&self) -> String {
        let index = (self.condition as usize + self.link as usize) % self.names.len();
        format!("lock:{}", self.names[index])
    }

    /// Returns the slowest majority of the servers.
    fn majority(&self) -> &[RedisServer] {
        &self.servers[self.servers.len() / 2..]
    }

    /// Returns the caller's requests to the server that has received the most.
    pub(super) fn requests(&self) -> Vec<Command> {
        let requests = |proxy: &Proxy| proxy.commands().into_iter().filter(is_of_caller).collect();
        self.proxies
            .iter()
            .map(requests)
            .max_by_key(Vec::len)
            .unwrap()
    }

    pub(super) fn fail_next_request(&self, fault: &Fault) {
        for proxy in &self.proxies {
            proxy.next_where(is_of_caller, fault.clone());
        }
    }

    pub(super) fn hold_replies(&self) {
        for proxy in &self.proxies {
            proxy.replies(Flow::Hold);
        }
    }

    /// Sets the latencies of the condition, and delivers any held replies.
    pub(super) fn set_latencies(&self) {
        for (proxy, factor) in self.proxies.iter().zip(1..) {
            let slow = Flow::Delay(LATENCY * factor);
            if self.condition == Condition::SlowRequests {
                proxy.requests(slow);
                proxy.replies(Flow::Pass);
            } else {
                proxy.replies(slow);
            }
        }
    }

    pub(super) async fn apply_condition(&self) {
        const WRITER: &str = "redis.call('SET', KEYS[1], 'writer', 'PX', 40000)";
        const READERS: &str = "local expiry = redis.call('TIME')[1] * 1000 + 40000
            redis.call('DEL', KEYS[1])
            redis.call('ZADD', KEYS[1], expiry, 'one of 2', expiry, 'other of 2')
            redis.call('PEXPIREAT', KEYS[1], expiry)";

        self.set_latencies();
        match self.condition {
            Condition::SlowReplies | Condition::SlowRequests => {}
            Condition::HeldByWriter => self.overwrite(WRITER).await,
            Condition::HeldByReaders => self.overwrite(READERS).await,
            Condition::Deleted => self.overwrite("redis.call('DEL', KEYS[1])").await,
            Condition::TooFewReplicas => self.fail_waits(Fault::Reply(b":1\r\n".into())),
            Condition::WaitRejected => self.fail_waits(Fault::error("UNBLOCKED demoted")),
            Condition::WaitCut => self.fail_waits(Fault::CutReply),
        }
    }

    fn fail_waits(&self, fault: Fault) {
        self.proxies[0].clear_faults();
        self.proxies[0].every_where(is_wait, fault);
    }

    /// Changes as little as must stop the caller: one key, on a majority of the servers.
    async fn overwrite(&self, script: &str) {
        let key = self.deciding_key();
        for server in self.majority() {
            server.call::<()>(&["EVAL", script, "1", &key]).await;
            let stored = stored(server, &key).await;
            self.foreign.borrow_mut().push(stored);
        }
    }

    pub(super) async fn assert_key_is_unchanged(&self) {
        let foreign = self.foreign.borrow().clone();
        assert_eq!(foreign.len(), self.majority().len());
        for (server, before) in self.majority().iter().zip(foreign) {
            match (before, stored(server, &self.deciding_key()).await) {
                (Some((value, expiry)), Some((new_value, new_expiry))) => {
                    assert_eq!(new_value, value, "another holder's key was changed");
                    assert!(
                        new_expiry.start <= expiry.end && expiry.start <= new_expiry.end,
                        "another holder's expiry was changed"
                    );
                }
                (before, after) => assert_eq!(after, before, "the key was deleted or recreated"),
            }
        }
    }

    /// Checks the result of a call. `refusal` is its error if the key is not available to it.
    pub(super) async fn assert_result(
        &self,
        result: Result<&Lease, &LockError>,
        refusal: LockErrorKind,
        ttl: Duration,
        not_before: Instant,
    ) {
        let error = result.err().map(LockError::kind);
        if LOST.contains(&self.condition) {
            assert_eq!(error, Some(refusal), "{result:?}");
            self.assert_key_is_unchanged().await;
        } else if UNACKNOWLEDGED.contains(&self.condition) {
            assert_eq!(error, Some(LockErrorKind::Unavailable), "{result:?}");
        } else {
            self.assert_lease(result.unwrap(), ttl, not_before).await;
        }
    }

    /// Checks a lease whose request cannot have been sent before `not_before`.
    pub(super) async fn assert_lease(&self, lease: &Lease, ttl: Duration, not_before: Instant) {
        let deadline = deadline(lease);
        let drift = ttl / 100 + Duration::from_millis(2);
        let missing = (not_before + ttl).saturating_duration_since(deadline.end + drift);
        assert!(missing.is_zero(), "the lease is {missing:?} too short");
        assert_eq!(lease.fence().is_some(), self.kind == Kind::Fenced);
        assert_eq!(lease.keys().len(), self.names.len());

        let mut results = Vec::new();
        for server in 0..self.servers.len() {
            results.push(
                self.check_server(server, lease, ttl, deadline.start + drift)
                    .await,
            );
        }
        let backing = results.iter().flatten().count();
        assert!(backing >= self.majority().len(), "{results:?}");
    }

    /// Checks that one server keeps the keys of the lease until `end`.
    async fn check_server(
        &self,
        index: usize,
        lease: &Lease,
        ttl: Duration,
        end: Instant,
    ) -> Result<(), &'static str> {
        let (server, proxy) = (&self.servers[index], &self.proxies[index]);
        let mut commands = proxy.commands().into_iter();
        let request = commands.rfind(|command| has_argument(command, lease.token()));
        let request = request.ok_or("no request has the token")?;
        if end > request.at + ttl {
            return Err("the lease is counted from after its request");
        }
        if self.link == Link::Replicated {
            let follows =
                |next: &Command| next.connection == request.connection && next.at >= request.at;
            proxy
                .wait_for_where(|next| is_wait(next) && follows(next))
                .await;
        }
        if self.kind == Kind::Fenced {
            let counter = expiry(server, &format!("fence:{{{}}}", lease.key())).await;
            if counter.is_none_or(|expiry| expiry.end < end + ttl * 100) {
                return Err("the fencing counter does not have its own expiry");
            }
        }
        for key in lease.keys() {
            let mut expiries = vec![expiry(server, key).await.ok_or("a key is absent")?];
            if !self.is_exclusive() {
                let share = share_expiry(server, key, lease.token()).await;
                expiries.push(share.ok_or("a key lacks the token")?);
            } else if server.get(key).await.as_deref() != Some(lease.token()) {
                return Err("a key holds another token");
            }
            for expiry in expiries {
                if expiry.end < end {
                    return Err("the lease outlasts a key");
                } else if expiry.start > Instant::now() + ttl + ROUNDING {
                    return Err("a key lasts longer than the ttl");
                }
            }
        }
        Ok(())
    }

    /// Waits until every server has the keys. A quorum grants the lock before that.
    pub(super) async fn wait_for_all_servers(&self) {
        for server in self.servers {
            let has_key = async || server.exists(&self.deciding_key()).await;
            eventually("the server has the key", PATIENCE, has_key).await;
        }
    }
}

pub(super) fn has_argument(command: &Command, argument: &str) -> bool {
    command.args.iter().any(|arg| arg == argument.as_bytes())
}

fn is_of_caller(command: &Command) -> bool {
    command.words().iter().any(|word| word.contains(":caller"))
}

fn is_wait(command: &Command) -> bool {
    command.is("WAIT") && command.args[1] == b"2"
}

pub(super) fn deadline(lease: &Lease) -> Bounds {
    let before = Instant::now();
    let left = lease.remaining();
    before + left..Instant::now() + left
}

async fn stored(server: &RedisServer, key: &str) -> Option<(Vec<u8>, Bounds)> {
    let value: Option<Vec<u8>> = server.call(&["DUMP", key]).await;
    Some((value?, expiry(server, key).await.expect("the key expires")))
}

async fn expiry(server: &RedisServer, key: &str) -> Option<Bounds> {
    time_in(server, &["PTTL", key]).await
}

async fn share_expiry(server: &RedisServer, key: &str, token: &str) -> Option<Bounds> {
    const LEFT: &str = "local now = redis.call('TIME')
        return (redis.call('ZSCORE', KEYS[1], ARGV[1]) or 0) - now[1] * 1000 - now[2] / 1000";
    time_in(server, &["EVAL", LEFT, "1", key, token]).await
}

/// Runs a command that returns the milliseconds until some time, or a negative number.
async fn time_in(server: &RedisServer, command: &[&str]) -> Option<Bounds> {
    let before = Instant::now();
    let left = Duration::from_millis(server.call::<i64>(command).await.try_into().ok()?);
    Some(before + left..Instant::now() + left + ROUNDING)
}
