//! With `hold_after_ok`, a handler that responds with a 5xx status has not done its work, so its
//! redelivered request runs again.

use actix_web::{HttpResponse, Responder};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use lock_runtime::{LockError, LockManager, redis_lock};
use tests::managers::both;

type Outcome<T> = Result<T, LockError>;

fn status(code: u16) -> StatusCode {
    StatusCode::from_u16(code).unwrap()
}

fn actix_status(code: u16) -> actix_web::http::StatusCode {
    actix_web::http::StatusCode::from_u16(code).unwrap()
}

/// Asserts for which statuses a second delivery runs the handler again.
async fn assert_only_5xx_is_repeated<T>(handler: impl AsyncFn(LockManager, u16) -> Outcome<T>) {
    let (_server, managers) = both().await;
    for locks in managers {
        for (code, is_done) in [(200, true), (499, true), (500, false), (502, false)] {
            assert!(handler(locks.clone(), code).await.is_ok());
            let again = handler(locks.clone(), code).await.map(drop);
            assert_eq!(
                again.map_err(|it| it.is_done()).err(),
                is_done.then_some(true),
                "{code}"
            );
        }
    }
}

macro_rules! handlers {
    ($($name:ident -> $output:ty = |$code:ident| $response:expr;)*) => {$(
        #[tokio::test]
        async fn $name() {
            #[redis_lock(key = "hook:<id>", ttl = "30s", hold_after_ok = "10m", manager = locks)]
            async fn handler(locks: LockManager, id: u16) -> Outcome<$output> {
                let $code = id;
                Ok($response)
            }
            assert_only_5xx_is_repeated(handler).await;
        }
    )*};
}

handlers! {
    status_alone -> StatusCode = |code| status(code);
    status_before_a_body -> (StatusCode, &'static str) = |code| (status(code), "text");
    status_before_headers_and_a_body -> (StatusCode, HeaderMap, String) = |code| (status(code), HeaderMap::new(), String::new());
    status_that_overrides_a_response -> (StatusCode, Response) = |code| (status(code), status(503).into_response());
    response -> Response = |code| status(code).into_response();
    response_after_headers -> (HeaderMap, Response) = |code| (HeaderMap::new(), status(code).into_response());
    opaque_status -> impl IntoResponse = |code| status(code);
    opaque_tuple -> impl IntoResponse = |code| (status(code), "text");
    opaque_response -> impl IntoResponse = |code| status(code).into_response();
    actix_status_alone -> actix_web::http::StatusCode = |code| actix_status(code);
    actix_response -> HttpResponse = |code| HttpResponse::new(actix_status(code));
    actix_optional_response -> Option<HttpResponse> = |code| Some(HttpResponse::new(actix_status(code)));
    actix_status_after_a_body -> impl Responder = |code| ("text", actix_status(code));
    actix_status_after_a_response -> impl Responder = |code| (HttpResponse::Ok().finish(), actix_status(code));
}

#[tokio::test]
async fn status_of_a_body_that_can_move_to_a_task() {
    #[redis_lock(key = "hook:<code>", ttl = "30s", hold_after_ok = "10m", on_cancel = finish, manager = locks)]
    async fn handler(locks: LockManager, code: u16) -> Outcome<impl IntoResponse> {
        Ok(status(code))
    }
    assert_only_5xx_is_repeated(handler).await;
}

#[tokio::test]
async fn status_of_a_returned_block() {
    #[expect(clippy::manual_async_fn, reason = "this form is under test")]
    #[redis_lock(key = "hook:<code>", ttl = "30s", hold_after_ok = "10m", manager = locks)]
    fn handler(locks: LockManager, code: u16) -> impl Future<Output = Outcome<impl IntoResponse>> {
        async move { Ok(status(code)) }
    }
    assert_only_5xx_is_repeated(handler).await;
}

#[tokio::test]
async fn output_without_a_status_is_done() {
    #[redis_lock(key = "hook:<id>", ttl = "30s", hold_after_ok = "10m", manager = locks)]
    async fn generic<T: Default>(locks: &LockManager, id: u16) -> Outcome<(T, u16)> {
        Ok((T::default(), 500))
    }
    let locks = LockManager::in_memory();
    generic::<u8>(&locks, 1).await.unwrap();
    assert!(generic::<u8>(&locks, 1).await.unwrap_err().is_done());
}
