//! With `hold_after_ok`, a handler that responds with a 4xx or 5xx status has not done its work, so
//! its redelivered request runs again.

use std::time::Duration;

use actix_web::HttpResponse;
use actix_web::http::StatusCode as ActixStatus;
use axum::Json;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use lock_runtime::{LockError, LockManager, Succeeded, redis_lock, skip_done};
use tests::locks::hold;
use tests::managers::both;

type Outcome<T> = Result<T, LockError>;

fn status(code: u16) -> StatusCode {
    StatusCode::from_u16(code).unwrap()
}

fn actix_status(code: u16) -> ActixStatus {
    ActixStatus::from_u16(code).unwrap()
}

/// The example of `Succeeded`.
struct Reply(u16);

impl Succeeded for Reply {
    fn succeeded(&self) -> bool {
        self.0 < 400
    }
}

/// Asserts for which statuses a second delivery runs the handler again.
async fn assert_only_errors_are_repeated<T>(handler: impl AsyncFn(LockManager, u16) -> Outcome<T>) {
    let (_server, managers) = both().await;
    for locks in managers {
        for code in [200, 303, 399, 400, 404, 409, 429, 500, 502] {
            let is_done = code < 400;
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
            assert_only_errors_are_repeated(handler).await;
        }
    )*};
}

handlers! {
    status_alone -> StatusCode = |code| status(code);
    status_before_a_body -> (StatusCode, &'static str) = |code| (status(code), "text");
    status_before_headers_and_a_body -> (StatusCode, HeaderMap, String) = |code| (status(code), HeaderMap::new(), String::new());
    status_that_overrides_a_response -> (StatusCode, Response) = |code| (status(code), status(503).into_response());
    status_in_a_tuple_of_one -> (StatusCode,) = |code| (status(code),);
    status_and_a_body_after_headers -> (HeaderMap, (StatusCode, String)) = |code| (HeaderMap::new(), (status(code), String::new()));
    own_type -> Reply = |code| Reply(code);
    own_type_in_json -> Json<Reply> = |code| Json(Reply(code));
    own_type_in_a_box -> Box<Reply> = |code| Box::new(Reply(code));
    own_type_as_a_trait_object -> Box<dyn Succeeded + Send> = |code| Box::new(Reply(code));
    optional_own_type -> Option<Reply> = |code| (code != 200).then_some(Reply(code));
    optional_own_type_in_json -> Option<Json<Reply>> = |code| (code != 200).then_some(Json(Reply(code)));
    own_type_in_an_option_in_json -> Json<Option<Reply>> = |code| Json((code != 200).then_some(Reply(code)));
    result_in_json -> Json<Result<(), u16>> = |code| Json(if code < 400 { Ok(()) } else { Err(code) });
    response -> Response = |code| status(code).into_response();
    response_after_headers -> (HeaderMap, Response) = |code| (HeaderMap::new(), status(code).into_response());
    actix_status_alone -> ActixStatus = |code| actix_status(code);
    actix_response -> HttpResponse = |code| HttpResponse::new(actix_status(code));
    actix_optional_response -> Option<HttpResponse> = |code| (code != 404).then(|| HttpResponse::new(actix_status(code)));
    actix_optional_tuple -> Option<(&'static str, ActixStatus)> = |code| (code != 404).then(|| ("text", actix_status(code)));
    actix_status_after_a_body -> (&'static str, ActixStatus) = |code| ("text", actix_status(code));
    actix_status_after_a_response -> (HttpResponse, ActixStatus) = |code| (HttpResponse::Ok().finish(), actix_status(code));
}

#[tokio::test]
async fn status_of_a_body_that_can_move_to_a_task() {
    #[redis_lock(key = "hook:<code>", ttl = "30s", hold_after_ok = "10m", on_cancel = finish, manager = locks)]
    async fn handler(locks: LockManager, code: u16) -> Outcome<StatusCode> {
        Ok(status(code))
    }
    assert_only_errors_are_repeated(handler).await;
}

#[tokio::test]
async fn status_of_a_returned_block() {
    #[expect(clippy::manual_async_fn, reason = "this form is under test")]
    #[redis_lock(key = "hook:<code>", ttl = "30s", hold_after_ok = "10m", manager = locks)]
    fn handler(locks: LockManager, code: u16) -> impl Future<Output = Outcome<StatusCode>> {
        async move { Ok(status(code)) }
    }
    assert_only_errors_are_repeated(handler).await;
}

/// Follows the advice of the compile error for `impl IntoResponse`.
#[tokio::test]
async fn status_from_a_helper_with_an_opaque_type() {
    fn helper(code: u16) -> impl IntoResponse {
        (status(code), "text")
    }
    #[redis_lock(key = "hook:<code>", ttl = "30s", hold_after_ok = "10m", manager = locks)]
    async fn handler(locks: LockManager, code: u16) -> Outcome<Response> {
        Ok(helper(code).into_response())
    }
    assert_only_errors_are_repeated(handler).await;
}

#[tokio::test]
async fn delivery_whose_nested_lock_was_busy_is_repeated() {
    #[redis_lock(key = "wallet", ttl = "30s", manager = locks, or_else = lock_runtime::axum::refuse)]
    async fn credit(locks: &LockManager) -> StatusCode {
        StatusCode::CREATED
    }
    #[redis_lock(key = "hook", ttl = "30s", hold_after_ok = "10m", manager = locks, or_else = skip_done)]
    async fn handler(locks: &LockManager) -> Outcome<StatusCode> {
        Ok(credit(locks).await)
    }
    let (_server, managers) = both().await;
    for locks in managers {
        let wallet = locks.lock("wallet", Duration::from_mins(1));
        let wallet = hold(wallet).await;
        assert_eq!(handler(&locks).await.unwrap(), 409);
        wallet.release().await;
        assert_eq!(handler(&locks).await.unwrap(), 201);
        assert_eq!(handler(&locks).await.unwrap(), 200);
    }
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
