use anyhow::ensure;
use lock_runtime::redis_lock;

#[redis_lock(key = "order:<id>", ttl = "30s", fenced, lease = lock, on_cancel = finish)]
async fn approve(id: u64) -> anyhow::Result<()> {
    let claim = "UPDATE orders SET fence = $1 WHERE id = $2 AND fence <= $1";
    let rows = execute(claim, lock.fence(), id).await?;
    ensure!(rows == 1, "a later holder has written to the row");
    // Read the row and check the order here.
    let write = "UPDATE orders SET state = 'approved', fence = $1 WHERE id = $2 AND fence <= $1";
    let rows = execute(write, lock.fence(), id).await?;
    ensure!(rows == 1, "a later holder has written to the row");
    Ok(())
}
