//! A body starts only with a lease of its whole ttl (guarantee 12).
//!
//! Three processes make read-modify-write deposits under one lock. A fault hits the first deposit,
//! which received the lock from another process. If that deposit's lease ends before its ttl, it
//! overwrites the deposits of the other processes.

use std::env;
use std::time::{Duration, Instant};

use lock_runtime::{LockError, LockManager, redis_lock};
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, Client, FromRedisValue};
use tests::locks::hold;
use tests::process::{Process, pause_self};
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};
use tokio::time::sleep;

const PROCESSES: usize = 3;
const DEPOSITS_PER_PROCESS: usize = 10;
/// The duration of an injected stall. It is longer than a reservation, which lasts at most 1 s.
const STALL: Duration = Duration::from_millis(1_200);
/// After the stall, the first deposit waits this long before it writes. If its lease has wrongly
/// expired, another process has time to acquire the lock and deposit.
const GRACE: Duration = Duration::from_secs(1);
const CONNECTED: &str = "the depositor has connected";
const FIRST_DEPOSIT: &str = "the first deposit has read the balance";

/// The depositor processes and two Redis servers: one stores the lock, and the other stores the
/// balance. Faults are never injected into the balance's server.
struct Bank {
    _lock_server: RedisServer,
    ledger: RedisServer,
    depositors: Vec<Process>,
}

impl Bank {
    /// Queues all depositors behind a held lock, and then hands the lock to the first one.
    async fn open(fault: &str) -> Self {
        let lock_server = RedisServer::start().await;
        let ledger = RedisServer::start().await;
        ledger.set("balance", "0").await;
        ledger.set("fault", fault).await;
        let locks = connect_manager(&lock_server.url()).await;
        let guard = hold(locks.lock("account", PATIENCE * 6)).await;

        let lock_url = lock_server.url();
        let ledger_url = ledger.url();
        let variables = [
            ("DEPOSIT_LOCK_URL", &*lock_url),
            ("DEPOSIT_LEDGER_URL", &*ledger_url),
        ];
        let start = |_| {
            Process::of_this_test(
                concat!(module_path!(), "::depositor_process_entry_point"),
                &variables,
            )
        };
        let depositors: Vec<Process> = (0..PROCESSES).map(start).collect();
        for depositor in &depositors {
            depositor.wait_for_line(CONNECTED).await;
        }
        let observer = connect(&lock_server.url()).await;
        if fault == "maxclients" {
            // With `maxclients` set to 1, open connections keep working, but Redis rejects new
            // ones.
            lock_server.config_set("maxclients", "1").await;
            assert!(
                lock_server.try_call::<String>(&["PING"]).await.is_err(),
                "Redis accepts new connections"
            );
        }
        for queued in 1..=PROCESSES {
            ledger.call::<()>(&["RPUSH", "start", "now"]).await;
            eventually("the depositor is queued", PATIENCE, async || {
                query::<usize>(&observer, &["LLEN", "queue:{lock:account}"]).await == queued
            })
            .await;
        }
        // Make a round trip to Redis, so that this manager has received the notification that other
        // processes are waiting, and the release below hands the lock off.
        hold(locks.lock("other", PATIENCE)).await.release().await;
        guard.release().await;
        Self {
            _lock_server: lock_server,
            ledger,
            depositors,
        }
    }

    /// Returns the process that makes the first deposit.
    async fn first_depositor(&self) -> &Process {
        let is_first = |process: &&Process| {
            process
                .lines()
                .iter()
                .any(|line| line.contains(FIRST_DEPOSIT))
        };
        let find = || self.depositors.iter().find(is_first);
        eventually("the first deposit starts", PATIENCE * 3, async || {
            find().is_some()
        })
        .await;
        find().unwrap()
    }

    async fn assert_no_deposit_is_lost(&self) {
        self.first_depositor().await;
        for depositor in &self.depositors {
            assert!(
                depositor.wait(PATIENCE * 9).await.success(),
                "{:#?}",
                depositor.lines()
            );
        }
        let balance: usize = self.ledger.call(&["GET", "balance"]).await;
        assert_eq!(
            balance,
            PROCESSES * DEPOSITS_PER_PROCESS,
            "deposits that returned Ok were lost"
        );
    }
}

#[tokio::test]
async fn no_deposit_is_lost_when_a_process_stalls_after_a_hand_off() {
    let bank = Bank::open("process stall").await;
    let stalled = bank.first_depositor().await;
    stalled.wait_until_paused(PATIENCE).await;
    sleep(STALL).await;
    stalled.resume();
    bank.assert_no_deposit_is_lost().await;
}

#[tokio::test]
async fn no_deposit_is_lost_when_redis_stalls_after_a_hand_off() {
    Bank::open("server stall")
        .await
        .assert_no_deposit_is_lost()
        .await;
}

#[tokio::test]
async fn no_deposit_is_lost_when_redis_is_at_maxclients() {
    Bank::open("maxclients")
        .await
        .assert_no_deposit_is_lost()
        .await;
}

/// Runs one of the depositor processes that `Bank::open` starts.
#[tokio::test]
#[ignore = "entry point of a child process"]
async fn depositor_process_entry_point() {
    let (Ok(lock_url), Ok(ledger_url)) =
        (env::var("DEPOSIT_LOCK_URL"), env::var("DEPOSIT_LEDGER_URL"))
    else {
        return;
    };
    let locks = connect_manager(&lock_url).await;
    let lock_server = connect(&lock_url).await;
    let ledger = connect(&ledger_url).await;
    println!("{CONNECTED}");
    query::<()>(&ledger, &["BLPOP", "start", "0"]).await;
    for _ in 0..DEPOSITS_PER_PROCESS {
        deposit(&locks, &lock_server, &ledger).await.unwrap();
    }
}

#[redis_lock(key = "account", ttl = "30s", wait = "60s", manager = locks)]
async fn deposit(
    locks: &LockManager,
    lock_server: &MultiplexedConnection,
    ledger: &MultiplexedConnection,
) -> Result<(), LockError> {
    let balance: usize = query(ledger, &["GET", "balance"]).await;
    if let Some(fault) = query::<Option<String>>(ledger, &["GETDEL", "fault"]).await {
        println!("{FIRST_DEPOSIT}");
        let deadline = Instant::now() + STALL + GRACE;
        // The holder starts the stall itself, so that the stall follows the hand-off immediately.
        match fault.as_str() {
            "process stall" => pause_self(),
            "server stall" => {
                query::<()>(
                    lock_server,
                    &["CLIENT", "PAUSE", &STALL.as_millis().to_string()],
                )
                .await;
            }
            _ => {}
        }
        while Instant::now() < deadline
            && query::<usize>(ledger, &["GET", "balance"]).await == balance
        {
            sleep(Duration::from_millis(10)).await;
        }
    }
    sleep(Duration::from_millis(20)).await;
    query::<()>(ledger, &["SET", "balance", &(balance + 1).to_string()]).await;
    Ok(())
}

/// Connects a manager with long timeouts. On a heavily loaded machine, a timeout would make the
/// manager open a new connection, which Redis rejects in the `maxclients` test.
async fn connect_manager(url: &str) -> LockManager {
    LockManager::builder()
        .connect_timeout(PATIENCE)
        .response_timeout(PATIENCE)
        .connect(url)
        .await
        .unwrap()
}

async fn connect(url: &str) -> MultiplexedConnection {
    let config = AsyncConnectionConfig::new()
        .set_connection_timeout(Some(PATIENCE))
        .set_response_timeout(None);
    Client::open(url)
        .unwrap()
        .get_multiplexed_async_connection_with_config(&config)
        .await
        .unwrap()
}

async fn query<T: FromRedisValue>(connection: &MultiplexedConnection, words: &[&str]) -> T {
    redis::cmd(words[0])
        .arg(&words[1..])
        .query_async(&mut connection.clone())
        .await
        .unwrap()
}
