async fn serve(
    guard: &LockGuard,
    inbox: &mut Receiver<String>,
) -> Result<(), Box<dyn Error + Send + Sync>> {
    let work = async {
        while let Some(message) = inbox.recv().await {
            handle(message).await;
            // Lets `select!` check the lease even if `handle` never suspends.
            tokio::task::yield_now().await;
        }
    };
    tokio::select! {
        biased;
        () = guard.lost() => Err("the lock was lost, so a message may be unfinished".into()),
        () = work => Ok(()),
    }
}
