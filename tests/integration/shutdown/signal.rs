use std::future::Future;
use tokio::signal::unix::{SignalKind, signal};

/// Completes on SIGTERM or Ctrl-C. Registers the handlers immediately, not on the first poll.
fn terminated() -> impl Future<Output = ()> {
    let listen = |kind| signal(kind).expect("failed to register a signal handler");
    let mut terminate = listen(SignalKind::terminate());
    let mut interrupt = listen(SignalKind::interrupt());
    async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    }
}
