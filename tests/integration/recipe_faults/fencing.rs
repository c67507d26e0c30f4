//! The recipe for fencing tokens, on `SQLite`.

use std::time::Duration;

use lock_runtime::LockManager;
use rusqlite::Connection;
use tokio::time::{Instant, sleep, timeout};

include!("../recipes/fencing.rs");

const LATENCY: Duration = Duration::from_secs(2);

thread_local! {
    static DATABASE: Connection = Connection::open_in_memory().unwrap();
}

async fn execute(sql: &str, fence: Option<u64>, id: u64) -> anyhow::Result<usize> {
    sleep(LATENCY).await;
    let parameters = (fence.map(u64::cast_signed), id.cast_signed());
    Ok(DATABASE.with(|db| db.execute(sql, parameters))?)
}

fn create_order() {
    let sql = "DROP TABLE IF EXISTS orders;
               CREATE TABLE orders AS SELECT 7 AS id, 'open' AS state, 0 AS fence";
    DATABASE.with(|db| db.execute_batch(sql)).unwrap();
}

fn state() -> String {
    DATABASE
        .with(|db| db.query_row("SELECT state FROM orders", [], |row| row.get(0)))
        .unwrap()
}

/// Writes as another holder, and returns whether the database has accepted the write.
fn cancel_order(fence: i64) -> bool {
    let sql = "UPDATE orders SET state = 'cancelled', fence = ?1 WHERE fence <= ?1";
    DATABASE.with(|db| db.execute(sql, [fence])).unwrap() == 1
}

#[tokio::test(start_paused = true)]
async fn only_the_latest_holder_writes() {
    let (before_the_claim, after_the_claim) = (LATENCY / 2, LATENCY * 3 / 2);
    for (delay, fence, rival_wins, statements) in [
        (before_the_claim, i64::MAX, true, 1),
        (after_the_claim, i64::MAX, true, 2),
        (after_the_claim, 0, false, 2),
    ] {
        create_order();
        let rival = async {
            sleep(delay).await;
            assert_eq!(cancel_order(fence), rival_wins);
        };
        let (locks, start) = (LockManager::in_memory(), Instant::now());
        let (result, ()) = tokio::join!(locks.scope(approve(7)), rival);
        assert_eq!(start.elapsed(), LATENCY * statements);
        assert_eq!(result.is_err(), rival_wins);
        assert_eq!(state(), if rival_wins { "cancelled" } else { "approved" });
    }
}

#[tokio::test(start_paused = true)]
async fn approval_finishes_after_its_caller_has_left() {
    create_order();
    let locks = LockManager::in_memory();
    timeout(LATENCY / 2, locks.scope(approve(7)))
        .await
        .unwrap_err();
    locks.shutdown(LATENCY * 2).await.unwrap();
    assert_eq!(state(), "approved");
}
