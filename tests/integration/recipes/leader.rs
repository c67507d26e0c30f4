use futures_util::FutureExt;
use lock_runtime::redis_lock;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::{future::Future, panic::AssertUnwindSafe, time::Duration};
use tokio::time::{sleep, timeout};

#[redis_lock(key = "leader", ttl = "10s", renew, max_hold = Duration::MAX, wait = Duration::MAX, on_lost = cancel)]
async fn lead(node: &Node, leads: &AtomicBool, stop: impl Future + Clone) -> anyhow::Result<()> {
    leads.store(true, SeqCst);
    while stop.clone().now_or_never().is_none() { // only between steps
        timeout(Duration::from_secs(30), node.do_one_step()).await??;
    }
    Ok(())
}

async fn run_node(node: &Node, stop: impl Future<Output = ()> + Clone) {
    loop {
        let leads = AtomicBool::new(false);
        let mut call = Box::pin(AssertUnwindSafe(lead(node, &leads, stop.clone())).catch_unwind());
        let led = tokio::select! {
            led = &mut call => led,
            () = stop.clone() => if leads.load(SeqCst) { call.await } else { return },
        };
        match led.unwrap_or_else(|_| Err(anyhow::anyhow!("a step panicked"))) {
            Ok(()) => return,
            Err(error) => eprintln!("not the leader: {error}"),
        }
        sleep(Duration::from_secs(1)).await;
    }
}
