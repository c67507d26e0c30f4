//! The `redis` crate writes the requests of a connection in the order of their first poll.
//!
//! Guarantee 3 relies on this: a cleanup is sent after the request that it undoes, so its reply
//! proves that the request can no longer be executed. The crate does not promise that order.

use std::task::{Context, Waker};
use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt as _};
use redis::aio::MultiplexedConnection;
use redis::{AsyncCommands as _, AsyncConnectionConfig, Client};
use tests::server::RedisServer;
use tokio::task::{unconstrained, yield_now};
use tokio::time::timeout;

/// The capacity that the runtime gives the channel to the connection's task.
const CHANNEL_CAPACITY: usize = 1024;
/// Fewer than the capacity, because the runtime never fills the channel.
const REQUESTS: usize = 1000;
/// Requests with a lower number are dropped only after they have been written, so they must be
/// executed.
const WRITTEN_BEFORE_DROP: usize = 10;

type Request = BoxFuture<'static, ()>;

/// Returns an unpolled request that appends `number` to a list, as a command or as a pipeline.
fn append(mut connection: MultiplexedConnection, number: usize) -> Request {
    let mut command = redis::cmd("RPUSH");
    command.arg("order").arg(number);
    let mut pipeline = redis::pipe();
    // Large requests need several writes, and fill the socket's buffer.
    let padding = if number.is_multiple_of(100) {
        1 << 19
    } else {
        1
    };
    pipeline.set("padding", vec![0_u8; padding]);
    pipeline.add_command(command.clone());
    let request = async move {
        if number.is_multiple_of(2) {
            let replies = connection.send_packed_commands(&pipeline, 0, 2).await;
            replies.unwrap();
        } else {
            connection.send_packed_command(&command).await.unwrap();
        }
    };
    // As in the runtime. Otherwise tokio's budget could defer the first poll.
    unconstrained(request).boxed()
}

/// Creates requests on clones of one connection, polls each once in another order, and then awaits
/// them in a third order. The requests for which `is_dropped` holds are dropped after their first
/// poll.
async fn assert_order(
    append: fn(MultiplexedConnection, usize) -> Request,
    is_dropped: fn(usize) -> bool,
) {
    let server = RedisServer::start().await;
    for protocol in ["resp2", "resp3"] {
        let config = AsyncConnectionConfig::new()
            .set_connection_timeout(None)
            .set_response_timeout(None)
            .set_pipeline_buffer_size(CHANNEL_CAPACITY);
        let mut connection = Client::open(format!("{}?protocol={protocol}", server.url()))
            .unwrap()
            .get_multiplexed_async_connection_with_config(&config)
            .await
            .unwrap();
        let mut requests: Vec<_> = (0..REQUESTS)
            .map(|number| Some(append(connection.clone(), number)))
            .collect();

        // 7 and `REQUESTS` have no common factor, so this is a permutation.
        let polled: Vec<_> = (0..REQUESTS).map(|index| index * 7 % REQUESTS).collect();
        let mut context = Context::from_waker(Waker::noop());
        for &number in &polled {
            let request = requests[number].as_mut().unwrap();
            let is_ready = request.poll_unpin(&mut context).is_ready();
            if is_dropped(number) && number < WRITTEN_BEFORE_DROP {
                connection.ping::<()>().await.unwrap();
            }
            if is_ready || is_dropped(number) {
                requests[number] = None;
            }
        }
        // A dropped request may be skipped, but must not be executed after this one.
        let last = timeout(
            Duration::from_secs(120),
            append(connection.clone(), REQUESTS),
        );
        last.await
            .expect("a request waits for another poll of an earlier one");
        for request in requests.into_iter().rev().flatten() {
            request.await;
        }

        // A request that was held back could still be written, so make another round trip first.
        connection.ping::<()>().await.unwrap();
        let executed: Vec<usize> = connection.lrange("order", 0, -1).await.unwrap();
        let mut expected = polled;
        let may_be_skipped = |number| is_dropped(number) && number >= WRITTEN_BEFORE_DROP;
        expected.retain(|number| !may_be_skipped(*number) || executed.contains(number));
        expected.push(REQUESTS);
        assert_eq!(executed, expected, "wrong order with {protocol}");
        server.flush().await;
    }
}

#[tokio::test]
async fn requests_are_executed_in_the_order_of_their_first_poll() {
    assert_order(append, |_| false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dropped_requests_are_never_executed_after_later_ones() {
    assert_order(append, |number| number.is_multiple_of(3)).await;
}

/// The negative control: a client that writes a request at its second poll.
#[tokio::test]
#[should_panic(expected = "wrong order")]
async fn deferred_writes_are_detected() {
    let deferred = |connection, number| {
        yield_now()
            .then(move |()| append(connection, number))
            .boxed()
    };
    assert_order(deferred, |_| false).await;
}
