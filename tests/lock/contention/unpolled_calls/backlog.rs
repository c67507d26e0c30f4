//! The parked calls were waiting for a connection that was behind, and so are paced.

use std::time::Duration;

use futures_util::StreamExt as _;
use tests::managers::patient;
use tests::poll::poll_once;
use tests::proxy::{Flow, Proxy};
use tests::server::RedisServer;
use tokio::task::yield_now;
use tokio::time::{advance, sleep};

use super::{TTL, batch, spawn_call};
use crate::waiting::slow_clock::SlowClock;

const TIMEOUT: Duration = Duration::from_millis(200);

#[tokio::test]
async fn standby_is_served_within_about_two_timeouts_after_a_stall() {
    let server = RedisServer::start().await;
    server.load_scripts().await;
    let proxy = Proxy::start(server.port());
    let clock = SlowClock::start();
    let builder = patient().response_timeout(TIMEOUT);
    let locks = builder.connect(&proxy.url()).await.unwrap();

    // A request that times out puts the connection behind.
    proxy.replies(Flow::Hold);
    let mut timed_out = Box::pin(locks.inspect("other"));
    assert!(poll_once(timed_out.as_mut()).is_pending());
    advance(TIMEOUT).await;
    drop(timed_out);

    // The consumer's task starts first, so its calls are ahead of the standby.
    let consumer = tokio::spawn(batch(&locks, 0..32, TTL).into_future());
    yield_now().await;
    let standby = spawn_call(&locks, "leader", TTL);
    yield_now().await;
    proxy.pass();
    let (first, rest) = clock.within(TIMEOUT * 10, consumer).await.unwrap();
    let _first = first.unwrap().unwrap();

    // An idle connection would be replaced, which ends the pacing too.
    let traffic = async {
        loop {
            locks.inspect("other").await.ok();
            sleep(TIMEOUT / 10).await;
        }
    };
    tokio::select! {
        result = clock.within(TIMEOUT * 3, standby) => drop(result.unwrap().unwrap()),
        () = traffic => unreachable!(),
    }

    let rest: Vec<_> = clock.within(TIMEOUT * 10, rest.collect()).await;
    assert!(rest.iter().all(Result::is_ok), "{rest:?}");
}
