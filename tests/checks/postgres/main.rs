//! The manual's transaction recipe loses no update on `PostgreSQL` (guarantee 1), and its refund
//! recipe never exceeds a payment.
//!
//! `tests/checks/postgres.sh` copies the recipes from the manual, starts the servers and runs these tests.

mod bank;
mod borrowed;
mod controls;
mod refunds;
mod relay;

use std::time::Duration;

use bank::{ACCOUNT, Bank, Call, Statement, outcome};
use relay::Relay;
use sqlx::PgTransaction;

include!(concat!(env!("CARGO_MANIFEST_DIR"), "/recipe.rs"));

/// Starts a withdrawal whose request id is its amount.
fn start(bank: &Bank, account: i64, cents: i64) -> Call {
    bank.spawn(withdraw(
        bank.pool.clone(),
        cents.to_string(),
        account,
        cents,
    ))
}

/// Starts a withdrawal of 30, and waits until it is blocked in this statement.
async fn stalled_in(statement: Statement) -> (Bank, Call, PgTransaction<'static>) {
    let bank = Bank::open().await;
    let stall = bank.stall(statement).await;
    let first = start(&bank, ACCOUNT, 30);
    bank.wait_until_blocked(1).await;
    (bank, first, stall)
}

/// Asserts that another withdrawal waits for the stalled one, and then reads its balance.
async fn assert_next_holder_waits(bank: &Bank, stall: PgTransaction<'_>) {
    let second = start(bank, ACCOUNT, 5);
    bank.wait_until_queued(1).await;
    drop(stall);
    assert_eq!(outcome(second).await, Ok(65));
    assert_eq!(bank.history().await, [70, 65]);
}

#[track_caller]
fn assert_fails(outcome: Result<i64, String>, message: &str) {
    let error = outcome.unwrap_err();
    assert!(error.contains(message), "{error}");
}

/// Asserts that the database stops a statement that would outlast the ttl, and that a retry works.
async fn assert_database_stops(statement: Statement) {
    let (bank, first, stall) = stalled_in(statement).await;
    assert_fails(outcome(first).await, "statement timeout");
    assert_eq!(bank.blocked().await, 0);
    drop(stall);
    assert_eq!(outcome(start(&bank, ACCOUNT, 30)).await, Ok(70));
    assert_eq!(bank.history().await, [70]);
}

#[tokio::test]
async fn slow_update_is_stopped_before_the_release() {
    assert_database_stops(Statement::Update).await;
}

#[tokio::test]
async fn query_longer_than_the_ttl_is_stopped_before_the_release() {
    assert_database_stops(Statement::Select).await;
}

/// This also shows that `statement_timeout` does not cover a `COMMIT`.
#[tokio::test]
async fn commit_longer_than_the_ttl_keeps_the_lock() {
    let (bank, first, stall) = stalled_in(Statement::Commit).await;
    tokio::time::sleep(Duration::from_secs(31)).await;
    assert_next_holder_waits(&bank, stall).await;
    assert_eq!(outcome(first).await, Ok(70));
}

#[tokio::test]
async fn commit_keeps_the_lock_after_its_caller_has_left() {
    let (bank, first, stall) = stalled_in(Statement::Commit).await;
    first.abort();
    assert!(first.await.unwrap_err().is_cancelled());
    assert_next_holder_waits(&bank, stall).await;
    assert_fails(outcome(start(&bank, ACCOUNT, 30)).await, "duplicate key");
}

#[tokio::test]
async fn next_holder_cannot_overwrite_a_commit_that_has_lost_its_lease() {
    let (bank, first, stall) = stalled_in(Statement::Commit).await;
    let held = bank.locks.inspect("account:7").await.unwrap().unwrap();
    let removed = bank.locks.remove(&held.key, held.holders[0].token());
    assert!(removed.await.unwrap());
    let second = start(&bank, ACCOUNT, 5);
    bank.wait_until_blocked(2).await;
    drop(stall);
    assert_eq!(outcome(first).await, Ok(70));
    assert_fails(outcome(second).await, "another holder");
    assert_eq!(outcome(start(&bank, ACCOUNT, 5)).await, Ok(65));
}

/// Starts a withdrawal on another host, whose database connection dies between its `UPDATE` and
/// its `COMMIT`. Also returns that host's relay to Redis.
async fn cut_off_before_commit() -> (Bank, Call, Relay) {
    let bank = Bank::open().await;
    let (remote, database, redis) = bank.behind_relays().await;
    let stall = bank.stall(Statement::Update).await;
    let first = start(&remote, ACCOUNT, 30);
    bank.wait_until_blocked(1).await;
    database.stop();
    stall.rollback().await.unwrap();
    (bank, first, redis)
}

/// Asserts that ten withdrawals succeed, and then a retry of the one that was cut off.
async fn assert_account_is_usable(bank: &Bank) {
    let mut failures = Vec::new();
    for request in 0..10 {
        let call = withdraw(bank.pool.clone(), format!("later {request}"), ACCOUNT, 1);
        failures.extend(outcome(bank.spawn(call)).await.err());
    }
    let count = failures.len();
    assert_eq!(failures.first(), None, "{count} of 10 withdrawals failed");
    assert_eq!(outcome(start(bank, ACCOUNT, 30)).await, Ok(60));
}

/// The key expires after the ttl, but only the database can release the row.
#[tokio::test]
async fn vanished_host_leaves_no_row_locked() {
    let (bank, _first, redis) = cut_off_before_commit().await;
    redis.stop();
    bank.wait_until_unlocked(Duration::from_secs(30)).await;
    assert_account_is_usable(&bank).await;
}

/// The holder hangs, and renews its lock until `max_hold`. The key expires one ttl later.
#[tokio::test]
async fn dead_connection_blocks_the_account_for_at_most_150_seconds() {
    let (bank, first, _redis) = cut_off_before_commit().await;
    bank.wait_until_unlocked(Duration::from_secs(150)).await;
    assert!(!first.is_finished());
    assert_account_is_usable(&bank).await;
}

/// The other account's request also has the same id as the stalled one.
#[tokio::test]
async fn waiters_leave_a_pool_of_two_to_other_accounts() {
    let (bank, first, stall) = stalled_in(Statement::Commit).await;
    let waiters = [1, 2, 3, 4].map(|cents| start(&bank, ACCOUNT, cents));
    bank.wait_until_queued(waiters.len()).await;
    assert_eq!(outcome(start(&bank, 8, 30)).await, Ok(70));
    drop(stall);
    assert_eq!(outcome(first).await, Ok(70));
    for waiter in waiters {
        outcome(waiter).await.unwrap();
    }
    assert_eq!(bank.history().await.last(), Some(&60));
}

/// The subtraction overflows after the request has been recorded.
#[tokio::test]
async fn panic_rolls_back_and_frees_the_account() {
    let bank = Bank::open().await;
    let call = |cents| bank.spawn(withdraw(bank.pool.clone(), "a".into(), ACCOUNT, cents));
    assert!(call(i64::MIN).await.unwrap_err().is_panic());
    assert_eq!(outcome(call(30)).await, Ok(70));
}
