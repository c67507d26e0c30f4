//! `shared` and `permits` apply to every key of a call, so the manual combines an exclusive key with
//! `permits` by nesting two functions (guarantee 1).

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use futures_util::future::try_join_all;
use lock_runtime::{LockError, LockManager, redis_lock};
use tests::locks::two_processes;
use tests::server::RedisServer;
use tests::{PATIENCE, clock, eventually};
use tokio::sync::watch;
use tokio::task::JoinHandle;

const PERMITS: usize = 3;
const CALLS: usize = 8;

#[derive(Clone, Copy, Debug)]
enum Form {
    Nested,
    OneCallWithPermits,
    OneSharedCall,
}

#[redis_lock(key = "account:<id>", ttl = "60s", wait = "30s", manager = locks)]
async fn deposit(locks: &LockManager, bank: &Bank, id: usize) -> Result<(), LockError> {
    through_gateway(locks, bank, id).await
}

#[redis_lock(key = "gateway", ttl = "30s", wait = "30s", permits = 3, manager = locks)]
async fn through_gateway(locks: &LockManager, bank: &Bank, id: usize) -> Result<(), LockError> {
    bank.add_one(id).await
}

#[redis_lock(key = "account:<id>", key = "gateway", ttl = "30s", wait = "30s", permits = 3, manager = locks)]
async fn deposit_with_permits(
    locks: &LockManager,
    bank: &Bank,
    id: usize,
) -> Result<(), LockError> {
    bank.add_one(id).await
}

#[redis_lock(key = "account:<id>", key = "gateway", ttl = "30s", wait = "30s", shared, manager = locks)]
async fn deposit_shared(locks: &LockManager, bank: &Bank, id: usize) -> Result<(), LockError> {
    bank.add_one(id).await
}

/// A bank that runs in two processes.
struct Bank {
    _server: RedisServer,
    processes: [LockManager; 2],
    balances: Mutex<BTreeMap<usize, usize>>,
    started: AtomicUsize,
    /// The gateway does not reply for accounts below this id.
    stalled_below: watch::Sender<usize>,
}

type Deposits = Vec<JoinHandle<Result<(), LockError>>>;

impl Bank {
    async fn start(stalled_below: usize) -> Arc<Self> {
        let (server, one, other) = two_processes().await;
        Arc::new(Self {
            _server: server,
            processes: [one, other],
            balances: Mutex::default(),
            started: AtomicUsize::new(0),
            stalled_below: watch::Sender::new(stalled_below),
        })
    }

    fn balance(&self, id: usize) -> usize {
        *self.balances.lock().unwrap().entry(id).or_default()
    }

    /// Reads the balance, waits for the gateway, and writes the new balance.
    async fn add_one(&self, id: usize) -> Result<(), LockError> {
        let balance = self.balance(id);
        self.started.fetch_add(1, Ordering::SeqCst);
        let mut stalled_below = self.stalled_below.subscribe();
        stalled_below.wait_for(|limit| id >= *limit).await.unwrap();
        self.balances.lock().unwrap().insert(id, balance + 1);
        Ok(())
    }

    /// Spawns one deposit for each id, alternating between the processes.
    fn spawn(self: &Arc<Self>, form: Form, ids: impl IntoIterator<Item = usize>) -> Deposits {
        let spawn = |(call, id)| {
            let bank = Arc::clone(self);
            tokio::spawn(async move {
                let locks = &bank.processes[call % 2];
                match form {
                    Form::Nested => deposit(locks, &bank, id).await,
                    Form::OneCallWithPermits => deposit_with_permits(locks, &bank, id).await,
                    Form::OneSharedCall => deposit_shared(locks, &bank, id).await,
                }
            })
        };
        ids.into_iter().enumerate().map(spawn).collect()
    }

    /// Waits until this many deposits are at the gateway, and all others wait for a lock.
    async fn wait_for_bodies(&self, bodies: usize) {
        eventually(format!("{bodies} bodies run"), PATIENCE, async || {
            let snapshots = self.processes.iter().map(LockManager::snapshot);
            let waiting: usize = snapshots.map(|snapshot| snapshot.waiting.len()).sum();
            (self.started.load(Ordering::SeqCst), waiting) == (bodies, CALLS - bodies)
        })
        .await;
    }
}

async fn assert_all_succeed(deposits: Deposits) {
    let results = clock::timeout(PATIENCE, try_join_all(deposits)).await;
    for result in results.expect("a deposit is still waiting").unwrap() {
        result.unwrap();
    }
}

/// Makes concurrent deposits into one account, of which `bodies` start together. Returns the
/// account's balance.
async fn balance_after_deposits(form: Form, bodies: usize) -> usize {
    let bank = Bank::start(usize::MAX).await;
    let deposits = bank.spawn(form, [0; CALLS]);
    bank.wait_for_bodies(bodies).await;
    bank.stalled_below.send_replace(0);
    assert_all_succeed(deposits).await;
    bank.balance(0)
}

#[tokio::test]
async fn nested_form_loses_no_update() {
    assert_eq!(balance_after_deposits(Form::Nested, 1).await, CALLS);
}

/// Negative control for the nested form.
#[tokio::test]
async fn one_call_with_shared_or_permits_loses_updates() {
    for (form, bodies) in [
        (Form::OneCallWithPermits, PERMITS),
        (Form::OneSharedCall, CALLS),
    ] {
        let balance = balance_after_deposits(form, bodies).await;
        assert!(balance < CALLS, "{form:?}: {balance}");
    }
}

/// The calls for the busy account hold only one permit, however many of them wait.
#[tokio::test]
async fn busy_account_does_not_starve_other_accounts_in_the_nested_form() {
    let bank = Bank::start(1).await;
    let busy = bank.spawn(Form::Nested, [0; CALLS]);
    bank.wait_for_bodies(1).await;
    assert_all_succeed(bank.spawn(Form::Nested, 1..=CALLS)).await;
    assert_eq!(bank.balance(0), 0);
    assert!((1..=CALLS).all(|id| bank.balance(id) == 1));

    bank.stalled_below.send_replace(0);
    assert_all_succeed(busy).await;
    assert_eq!(bank.balance(0), CALLS);
}
