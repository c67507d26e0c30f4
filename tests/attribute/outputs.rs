//! An annotated function that returns unfinished work (a future, stream or task) is a compile error
//! unless it has the `returns_future` option (guarantee 1). `refusals/returns_work.rs` has the
//! cases that need other crates, and the text of the error.

#![cfg_attr(snapshot_compiler, deny(warnings))]

use std::future::{Ready, ready};
use std::pin::Pin;

use lock_runtime::{LockError, redis_lock};
use tests::calls::run;
use tokio::task::JoinHandle;

use super::diagnostics::Compiler;

type Outcome<T = ()> = Result<T, LockError>;

const REJECTED: &str = r#"
use std::{future::{Future, IntoFuture, Ready}, pin::Pin};
use lock_runtime::{LockError, redis_lock};

type Outcome<T> = Result<T, LockError>;

#[redis_lock(key = "o", ttl = "30s")]
pub async fn future() -> Outcome<Ready<()>> { todo!() } // fails

#[redis_lock(key = "o", ttl = "30s", on_cancel = finish)]
pub async fn containers() -> Outcome<Option<Vec<Ready<()>>>> { todo!() } // fails

#[redis_lock(key = "o", ttl = "30s", or_else = lock_runtime::skip)]
pub async fn skipped() -> Outcome<Option<Ready<()>>> { todo!() } // fails

#[redis_lock(key = "o", ttl = "30s")]
pub async fn into_future<F: IntoFuture>(work: F) -> Outcome<F> { Ok(work) } // fails

#[redis_lock(key = "o", ttl = "30s")]
pub async fn second() -> Outcome<(u8, Ready<()>)> { todo!() } // fails

#[redis_lock(key = "o", ttl = "30s")]
pub async fn third() -> Outcome<(u8, u8, Ready<()>)> { todo!() } // fails

#[redis_lock(key = "o", ttl = "30s")]
pub async fn fourth() -> Outcome<(u8, u8, u8, Ready<()>)> { todo!() } // fails

#[redis_lock(key = "o", ttl = "30s")]
pub async fn several() -> Outcome<(Ready<()>, Ready<()>)> { todo!() } // fails

#[redis_lock(key = "o", ttl = "30s")]
pub fn final_block() -> impl Future<Output = Outcome<Ready<()>>> { // fails
    async move { todo!() }
}

pub fn caller() -> Pin<Box<dyn Future<Output = ()> + Send>> {
    Box::pin(async { future().await.unwrap().await })
}
"#;

#[test]
fn returning_unfinished_work_is_an_error() {
    Compiler::find().assert_marked_lines_fail(REJECTED, "on", "after the lock is released");
}

mod returns_future_permits {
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
                #[redis_lock(key = "o", ttl = "30s", returns_future)]
                async fn start() -> Outcome<$output> {
                    Ok($value)
                }

                assert!(run(start()).is_ok());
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

    // Returning actix-web's response builder must compile. It implements `Future` only to
    // support synchronous handlers, and has no pending work.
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
    fn response_builder_and_generic_value_need_no_option() {
        assert_eq!(run(response(1)).finish().status(), 200);
        assert_eq!(run(in_a_result(1)).unwrap().finish().status(), 200);
        assert_eq!(run(with_a_status(1)).unwrap().1, 201);
        assert!(run(in_an_option(1)).is_some());
        assert_eq!(run(generic(1, ready(2))).unwrap().into_inner(), 2);
    }
}
