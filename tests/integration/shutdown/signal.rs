use tokio::signal::unix::{SignalKind, signal};

/// Registers the signal handler immediately, not on the first poll.
fn terminated() -> impl Future<Output = ()> {
    let mut signals = signal(SignalKind::terminate()).expect("failed to register the SIGTERM handler");
    async move { signals.recv().await.unwrap_or_default() }
}
