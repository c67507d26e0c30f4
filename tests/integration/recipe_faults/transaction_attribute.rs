//! The recipe for a transaction attribute, on a fake database.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use anyhow::{Result, ensure};
use attributes::transactional;
use futures_util::future::join_all;
use lock_runtime::{LockError, LockManager};
use tests::PATIENCE;
use tokio::time::{sleep, timeout};

use super::harness::Event::{LeaseLost, NestedBusy, NestedDone};
use super::harness::Verdict::{Repeated, Reported};
use super::harness::{Reply, Work, assert_slow_work_runs_once, exceptions, ledger, work};

const ROUND_TRIP: Duration = Duration::from_millis(10);

thread_local! {
    /// The committed values of the database's two rows.
    static ROWS: [Cell<i64>; 2] = const { [Cell::new(100), Cell::new(100)] };
}

tokio::task_local! {
    /// The uncommitted writes of the current transaction.
    static WRITES: RefCell<Vec<(usize, i64)>>;
}

fn committed() -> [i64; 2] {
    ROWS.with(|rows| rows.each_ref().map(Cell::get))
}

fn commit((row, value): (usize, i64)) {
    ROWS.with(|rows| rows[row].set(value));
}

/// Commits the writes of `body` if it succeeds. Dropping the future rolls them back.
async fn in_transaction(body: impl Future<Output = Result<()>>) -> Result<()> {
    let transaction = async {
        body.await?;
        sleep(ROUND_TRIP).await;
        WRITES.with(RefCell::take).into_iter().for_each(commit);
        Ok(())
    };
    WRITES.scope(RefCell::default(), transaction).await
}

/// Reads a row and writes it back. Outside a transaction, the write commits immediately.
async fn add(row: usize, amount: i64) -> Result<()> {
    let value = committed()[row] + amount;
    ensure!(value >= 0, "sold out");
    sleep(ROUND_TRIP).await;
    let written = WRITES.try_with(|writes| writes.borrow_mut().push((row, value)));
    written.unwrap_or_else(|_| commit((row, value)));
    Ok(())
}

mod sale {
    use super::*;

    include!("../recipes/transaction_attribute.rs");

    async fn take_one_from_stock(_sku: i64) -> Result<()> {
        add(0, -1).await
    }

    #[tokio::test(start_paused = true)]
    async fn eight_buyers_buy_exactly_the_stock() {
        let sold = Cell::new(0);
        let buyers = (0..8).map(async |_| {
            for _ in 0..25 {
                match sell(7).await {
                    Ok(()) => sold.set(sold.get() + 1),
                    Err(error) => assert_eq!(error.to_string(), "sold out"),
                }
            }
        });
        LockManager::in_memory().scope(join_all(buyers)).await;
        assert_eq!((sold.get(), committed()[0]), (100, 0));
    }
}

mod transfer {
    use super::*;

    include!("../recipes/transaction_attribute.rs");

    async fn take_one_from_stock(_sku: i64) -> Result<()> {
        add(0, -10).await?;
        add(1, 10).await
    }

    #[tokio::test(start_paused = true)]
    async fn both_writes_commit_if_the_caller_leaves_between_them() {
        let locks = LockManager::in_memory();
        let call = timeout(ROUND_TRIP * 3 / 2, locks.scope(sell(7)));
        call.await.unwrap_err();
        locks.shutdown(PATIENCE).await.unwrap();
        assert_eq!(committed(), [90, 110]);
    }
}

mod last_item {
    use super::*;

    include!("../recipes/transaction_attribute.rs");

    async fn take_one_from_stock(_sku: i64) -> Result<()> {
        if !ledger().has("finished") {
            work().await?;
        }
        Ok(())
    }

    async fn buy(_: &LockManager) -> Reply {
        loop {
            match sell(7).await {
                Err(error) if error.downcast_ref().is_some_and(LockError::is_retryable) => {
                    sleep(ROUND_TRIP).await;
                }
                result => return result.into(),
            }
        }
    }

    /// The manual requires a conditional `UPDATE` for a lost lease.
    #[test]
    fn item_is_sold_once_within_the_stated_limits() {
        let expected = [
            (NestedBusy, Reported),
            (NestedDone, Reported),
            (LeaseLost, Repeated),
        ];
        assert_eq!(exceptions(Work::Restartable, buy), expected);
    }

    #[tokio::test(start_paused = true)]
    async fn transaction_outlasts_the_ttl() {
        assert_slow_work_runs_once(50, buy).await;
    }
}
