//! An annotated function that returns unfinished work (a future, stream or task) compiles, but gets
//! a warning unless it has the `returns_future` option (guarantee 6). `refusals/returns_work.rs`
//! has the text of the warning.

#![cfg_attr(snapshot_compiler, deny(deprecated, unfulfilled_lint_expectations))]

use std::future::{Ready, ready};
use std::pin::Pin;

use lock_runtime::{LockError, redis_lock};
use tests::calls::run;
use tokio::task::JoinHandle;

type Outcome<T = ()> = Result<T, LockError>;

mod unfinished_work_warns {
    use std::task::{Context, Poll};

    use futures_util::stream::{self, Stream};
    use tokio::task::JoinSet;

    use super::*;

    /// Implements only `IntoFuture`, like the request builders of many clients.
    struct Builder;

    impl IntoFuture for Builder {
        type Output = ();
        type IntoFuture = Ready<()>;

        fn into_future(self) -> Ready<()> {
            ready(())
        }
    }

    /// Implements both `Future` and `Stream`, like some timers.
    struct Timer;

    impl Future for Timer {
        type Output = ();

        fn poll(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<()> {
            Poll::Ready(())
        }
    }

    impl Stream for Timer {
        type Item = ();

        fn poll_next(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<()>> {
            Poll::Ready(None)
        }
    }

    macro_rules! cases {
        ($($name:ident: $output:ty = $value:expr;)*) => {$(
            #[test]
            fn $name() {
                #[expect(deprecated, reason = "unfinished work must warn")]
                #[redis_lock(key = "o", ttl = "30s")]
                async fn warns() -> Outcome<$output> {
                    Ok($value)
                }

                #[redis_lock(key = "o", ttl = "30s", returns_future)]
                async fn does_not_warn() -> Outcome<$output> {
                    Ok($value)
                }

                assert!(run(warns()).is_ok() && run(does_not_warn()).is_ok());
            }
        )*};
    }

    cases! {
        task: JoinHandle<()> = tokio::spawn(async {});
        join_set: JoinSet<()> = JoinSet::new();
        opaque_stream: impl Stream<Item = u8> = stream::iter([1]);
        into_future: Builder = Builder;
        future_and_stream: Timer = Timer;
        containers: Option<Vec<Ready<()>>> = None;
        tonic_response: tonic::Response<stream::Empty<u8>> = tonic::Response::new(stream::empty());
        task_in_a_tuple: (u8, JoinHandle<()>) = (1, tokio::spawn(async {}));
        stream_at_the_end_of_a_tuple: (u8, u8, u8, stream::Empty<u8>) = (1, 2, 3, stream::empty());
        several_in_a_tuple: (Ready<()>, Timer, Builder) = (ready(()), Timer, Builder);
    }
}

mod returns_future_option {
    use super::*;

    #[redis_lock(key = "o:<id>", ttl = "30s", returns_future)]
    async fn task(id: u64) -> Outcome<JoinHandle<u64>> {
        Ok(tokio::spawn(async move { id }))
    }

    #[redis_lock(key = "o:<id>", ttl = "30s", returns_future, or_else = |_| ready(0))]
    async fn future(id: u64) -> Ready<u64> {
        ready(id)
    }

    #[redis_lock(key = "o:<id>", ttl = "30s", returns_future)]
    async fn boxed(id: u64) -> Outcome<Pin<Box<dyn Future<Output = u64> + Send>>> {
        Ok(Box::pin(async move { id }))
    }

    #[test]
    fn returned_futures_can_be_awaited() {
        assert_eq!(run(async { task(1).await.unwrap().await.unwrap() }), 1);
        assert_eq!(run(async { future(1).await.await }), 1);
        assert_eq!(run(async { boxed(1).await.unwrap().await }), 1);
    }
}

mod finished_values {
    use super::*;
    use actix_web::{HttpResponse, HttpResponseBuilder};

    // Returning actix-web's response builder must not cause the unfinished-work warning. The
    // builder implements `Future` only to support synchronous handlers, and has no pending work.
    #[redis_lock(key = "o:<id>", ttl = "30s", or_else = |_| HttpResponse::Conflict())]
    async fn response(id: u64) -> HttpResponseBuilder {
        HttpResponse::Ok()
    }

    #[redis_lock(key = "o:<id>", ttl = "30s")]
    async fn in_a_result(
        id: u64,
    ) -> Result<HttpResponseBuilder, Box<dyn std::error::Error + Send + Sync>> {
        Ok(HttpResponse::Ok())
    }

    #[redis_lock(key = "o:<id>", ttl = "30s", or_else = |_| None)]
    async fn in_an_option(id: u64) -> Option<impl actix_web::Responder> {
        Some(HttpResponse::Ok())
    }

    #[redis_lock(key = "o:<id>", ttl = "30s")]
    async fn with_a_status(id: u64) -> Outcome<(HttpResponseBuilder, actix_web::http::StatusCode)> {
        Ok((HttpResponse::Ok(), actix_web::http::StatusCode::CREATED))
    }

    #[redis_lock(key = "o:<id>", ttl = "30s")]
    async fn generic<T>(id: u64, value: T) -> Outcome<T> {
        Ok(value)
    }

    #[test]
    fn returning_a_response_builder_or_generic_value_causes_no_warning() {
        assert_eq!(run(response(1)).finish().status(), 200);
        assert_eq!(run(in_a_result(1)).unwrap().finish().status(), 200);
        assert_eq!(run(with_a_status(1)).unwrap().1, 201);
        assert!(run(in_an_option(1)).is_some());
        assert_eq!(run(generic(1, ready(2))).unwrap().into_inner(), 2);
    }
}
