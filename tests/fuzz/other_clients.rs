//! Fuzzes what other clients can write and publish. The data passes through a real server, so it
//! reaches the Lua scripts as well as the Rust code.
//!
//! The first line of an input selects the call. Each further line is a letter and its data:
//!
//! | Letter | Effect |
//! |---|---|
//! | `s`, `S` | Sets the lock's key, with or without an expiry. |
//! | `z` | Adds `SCORE MEMBER` to the lock's key as a sorted set. |
//! | `l` | Appends to the lock's key as a list. |
//! | `f` | Sets the fencing counter. |
//! | `q`, `Q` | Puts an entry at the front of the wait queue, or replaces the queue with a string. |
//! | `g`, `n` | Publishes on the waiter's channel for grants, or on its manager's channel for notices. |

use std::process::{Child, Command, Stdio};
use std::sync::{LazyLock, Mutex, PoisonError};
use std::time::{Duration, Instant};
use std::{env, thread};

use lock_runtime::{LockError, LockGuard, LockManager, OnDrop};
use redis::{Client, Commands as _, Connection, Value};
use tokio::runtime;
use tokio::time::{sleep, timeout};

use crate::calls::{Call, LONG, Mode, inspect, read_error};

const LOCK: &str = "lock:job";
const QUEUE: &str = "queue:{lock:job}";
const FENCE: &str = "fence:{lock:job}";
/// The year 2286, in milliseconds since the Unix epoch.
const FAR_FUTURE_MS: u64 = 10_000_000_000_000;

/// How long a server or a whole input may take, even on a busy machine.
const PATIENCE: Duration = Duration::from_secs(50);

/// Stops the server when standard input closes. The fuzzer exits without running destructors.
const SUPERVISOR: &str = r#"
    "$1" --port 0 --unixsocket "$2/redis.sock" --dir "$2" --save '' >/dev/null &
    read -r _
    kill $!
    wait
    rmdir "$2"
"#;

static SERVER: LazyLock<Mutex<Server>> = LazyLock::new(|| Mutex::new(Server::start()));

struct Server {
    url: String,
    /// The connection of the other client.
    other: Connection,
    _supervisor: Child,
}

impl Server {
    fn start() -> Self {
        let folder = tempfile::tempdir().unwrap().keep();
        let program = env::var("REDIS_SERVER_BIN").unwrap_or_else(|_| "redis-server".to_owned());
        let supervisor = Command::new("sh")
            .args(["-c", SUPERVISOR, "sh", &program])
            .arg(&folder)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        let url = format!("unix://{}/redis.sock", folder.display());
        let started = Instant::now();
        let other = loop {
            match Client::open(&*url).unwrap().get_connection() {
                Ok(connection) => break connection,
                Err(error) => assert!(started.elapsed() < PATIENCE, "{program}: {error}"),
            }
            thread::sleep(Duration::from_millis(10));
        };
        Self {
            url,
            other,
            _supervisor: supervisor,
        }
    }

    async fn manager(&self) -> LockManager {
        let builder = LockManager::builder()
            .connect_timeout(PATIENCE)
            .response_timeout(PATIENCE);
        builder.connect(&self.url).await.unwrap()
    }

    /// Executes one line of the input, unless Redis rejects it.
    fn write(&mut self, line: &[u8], waiter: Option<&Entry>) {
        let mut command = redis::Cmd::new();
        match (line, waiter) {
            ([b's', value @ ..], None) => command.arg(("SET", LOCK, value, "EX", LONG.as_secs())),
            ([b'S', value @ ..], None) => command.arg(("SET", LOCK, value)),
            ([b'z', pair @ ..], None) => {
                let pair: Vec<_> = pair.splitn(2, |byte| *byte == b' ').collect();
                command.arg(("ZADD", LOCK, pair))
            }
            ([b'l', value @ ..], None) => command.arg(("RPUSH", LOCK, value)),
            ([b'f', value @ ..], None) => command.arg(("SET", FENCE, value)),
            ([b'q', entry @ ..], _) => command.arg(("LPUSH", QUEUE, entry)),
            ([b'Q', value @ ..], _) => command.arg(("SET", QUEUE, value)),
            ([b'g', text @ ..], Some(waiter)) => command.arg(("PUBLISH", &waiter.grants, text)),
            ([b'n', text @ ..], Some(waiter)) => command.arg(("PUBLISH", &waiter.notices, text)),
            _ => return,
        };
        if let Err(error) = command.query::<Value>(&mut self.other) {
            assert!(error.code().is_some(), "{error}");
        }
    }

    /// Returns the lock's value if it is a string.
    fn value(&mut self) -> Option<Vec<u8>> {
        self.other.get(LOCK).ok().flatten()
    }

    /// Returns the read locks and permits that expire far in the future.
    fn members(&mut self) -> Vec<Vec<u8>> {
        self.other
            .zrangebyscore(LOCK, FAR_FUTURE_MS, "+inf")
            .unwrap_or_default()
    }
}

/// The parts of a waiter's queue entry.
struct Entry {
    grants: String,
    notices: String,
    token: String,
    value: String,
}

impl Entry {
    fn parse(text: &str) -> Self {
        let parts: Vec<_> = text.splitn(3, ' ').collect();
        Self {
            grants: parts[0].to_owned(),
            notices: parts[0].rsplit_once(':').unwrap().0.to_owned(),
            token: parts[2].rsplit_once(" reserved ").unwrap().0.to_owned(),
            value: parts[2].to_owned(),
        }
    }

    /// Replaces `$C`, `$T` and `$V` with the waiter's channel, token and value.
    fn fill_in(&self, line: &[u8]) -> Vec<u8> {
        let mut parts = line.split(|byte| *byte == b'$');
        let mut filled = parts.next().unwrap_or_default().to_vec();
        for part in parts {
            let (text, rest) = match part {
                [b'C', rest @ ..] => (&*self.grants, rest),
                [b'T', rest @ ..] => (&*self.token, rest),
                [b'V', rest @ ..] => (&*self.value, rest),
                rest => ("$", rest),
            };
            filled.extend(text.bytes().chain(rest.iter().copied()));
        }
        filled
    }
}

/// Runs a scenario on an empty server.
fn run(scenario: impl AsyncFnOnce(&mut Server)) {
    let mut server = SERVER.lock().unwrap_or_else(PoisonError::into_inner);
    server.other.flushall::<()>().unwrap();
    let runtime = runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(async { timeout(PATIENCE, scenario(&mut server)).await.unwrap() });
}

/// Returns the guard, or `None` if the lock is busy. Only a bad fencing counter may cause another
/// error.
fn granted(call: Call, result: Result<LockGuard, LockError>) -> Option<LockGuard> {
    result
        .inspect_err(read_error)
        .inspect_err(|error| assert!(error.is_busy() || call.mode == Mode::Fenced, "{error}"))
        .ok()
}

/// Fuzzes the values at a lock's keys, which replace a held lock. Its holder extends and releases
/// it, and then inspects and requests it. Inspection must succeed, and another client's lock must
/// never be granted, changed or deleted.
pub fn stored(data: &[u8]) {
    let (call, lines) = Call::parse(data);
    let lines: Vec<_> = lines.collect();
    run(async |server| {
        let locks = server.manager().await;
        let guard = call
            .request(&locks)
            .wait(LONG)
            .acquire(OnDrop::Release)
            .await
            .unwrap();
        server.other.del::<_, ()>(LOCK).unwrap();
        for line in &lines {
            server.write(line, None);
        }
        let value = server.value();
        let members = server.members();
        read_error(&guard.extend(LONG).await.unwrap_err());
        guard.release().await;

        inspect(&locks).await.unwrap();
        let guard = granted(call, call.request(&locks).acquire(OnDrop::Release).await);
        if value.is_some() {
            assert!(guard.is_none());
            assert_eq!(server.value(), value);
        }
        if !members.is_empty() {
            assert!(guard.is_none() || matches!(call.mode, Mode::Shared | Mode::Permits));
            assert_eq!(server.members(), members);
        }
        drop(guard);
        locks.shutdown(PATIENCE).await.unwrap();
    });
}

/// Fuzzes the messages and queue entries that reach a waiter. None of them may grant a held lock,
/// or make a call fail with an error other than `Busy`.
pub fn messages(data: &[u8]) {
    let (call, lines) = Call::parse(data);
    run(async |server| {
        let (locks, rival) = (server.manager().await, server.manager().await);
        server.write(b"sholder", None);
        // A multi-key call has no queue entry, so only the rival below locks several keys.
        let mode = match call.mode {
            Mode::SeveralKeys => Mode::Exclusive,
            mode => mode,
        };
        let waiter = tokio::spawn(
            Call { mode, ..call }
                .request(&locks)
                .wait(LONG)
                .acquire(OnDrop::Release),
        );
        let entry = loop {
            let first: Option<String> = server.other.lindex(QUEUE, 0).unwrap();
            match first {
                Some(text) => break Entry::parse(&text),
                None => sleep(Duration::from_millis(1)).await,
            }
        };
        for line in lines {
            server.write(&entry.fill_in(line), Some(&entry));
        }
        // Once these replies arrive, the waiter has received the messages and sent the requests
        // that they cause.
        inspect(&locks).await.unwrap();
        assert!(!waiter.is_finished(), "{:?}", waiter.await);
        assert_eq!(server.value().unwrap(), b"holder");

        // A request for the free lock makes the script serve the entries.
        server.other.del::<_, ()>(LOCK).unwrap();
        let call = Call {
            waits: true,
            ..call
        };
        drop(granted(
            call,
            call.request(&rival).acquire(OnDrop::Release).await,
        ));
        waiter.abort();
        if let Ok(result) = waiter.await {
            drop(granted(call, result));
        }
        for manager in [locks, rival] {
            manager.shutdown(PATIENCE).await.unwrap();
        }
    });
}
