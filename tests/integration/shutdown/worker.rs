async fn work(mut jobs: Receiver<u64>, locks: LockManager) -> Result<(), Box<dyn Error>> {
    let mut stop = pin!(terminated());
    loop {
        let job = tokio::select! { // stop only between jobs
            () = &mut stop => break,
            job = jobs.recv() => job,
        };
        let Some(order_id) = job else { break };
        if let Err(error) = ship(order_id).await {
            println!("order {order_id} was not shipped: {error}");
        }
    }
    Ok(locks.shutdown(Duration::from_secs(10)).await?)
}
