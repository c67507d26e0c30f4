//! The default responses to lock errors with the features `axum`, `actix` and `tonic`. The manager
//! comes from a layer, and the servers spawn a task for each connection.
//!
//! A busy lock, an unavailable Redis and a usage error get three different responses (guarantee 4).

use std::time::Duration;

use lock_runtime::{Key, OnDrop};
use tests::locks::hold;

use super::*;

const TTL: Duration = Duration::from_mins(10);

/// Checks that `/{route}/7` succeeds while its lock is free. Returns the responses for a busy lock,
/// an unavailable backend and a usage error.
async fn error_responses(
    server: SocketAddr,
    locks: &LockManager,
    route: &str,
) -> [hyper::Response<String>; 3] {
    let path = format!("/{route}/7");
    let call = async |path: &str| request(server, "POST", path, "").await;
    let done = call(&path).await;
    assert_eq!(
        (done.status().as_u16(), &**done.body()),
        (200, "paid 7"),
        "{path}"
    );
    let faults = locks.faults().unwrap();
    faults.give_to("order:7", "another process", TTL);
    let busy = call(&path).await;
    assert!(faults.take_away("order:7"));
    let usage_error = call("/usage_error/7").await;
    faults.go_down();
    [busy, call(&path).await, usage_error]
}

fn statuses(responses: &[hyper::Response<String>; 3]) -> [u16; 3] {
    responses
        .each_ref()
        .map(|response| response.status().as_u16())
}

/// Asserts that the responses are `application/problem+json` documents that do not reveal the lock
/// key.
fn assert_problems(responses: &[hyper::Response<String>; 3]) {
    assert_eq!(statuses(responses), [409, 503, 500]);
    let header = |response: &hyper::Response<String>, name: &str| {
        response
            .headers()
            .get(name)
            .map(|value| value.to_str().unwrap().to_owned())
    };
    let [busy, unavailable, usage_error] = responses
        .each_ref()
        .map(|response| header(response, "retry-after").map(|seconds| seconds.parse().unwrap()));
    assert_eq!(
        (busy, unavailable, usage_error),
        (Some(1_u64), Some(1), None)
    );
    for response in responses {
        assert_eq!(
            header(response, "content-type").as_deref(),
            Some("application/problem+json")
        );
        let body: serde_json::Value = serde_json::from_str(response.body()).unwrap();
        assert_eq!(body["status"], response.status().as_u16());
        assert!(body["title"].is_string() && body["detail"].is_string());
        assert!(!response.body().contains("order"), "{}", response.body());
    }
}

mod with_axum {
    use axum::Router;
    use axum::extract::Path;
    use axum::http::StatusCode;
    use axum::response::Response;
    use axum::routing::post;
    use lock_runtime::Problem;
    use lock_runtime::axum::refuse;

    use super::*;

    #[redis_lock(key = "order:<order_id>", ttl = "30s")]
    async fn plain(Path(order_id): Path<u64>) -> Result<String, LockError> {
        Ok(format!("paid {order_id}"))
    }

    #[redis_lock(key = "order:<order_id>", ttl = "30s")]
    async fn boxed(Path(order_id): Path<u64>) -> axum::response::Result<String> {
        Ok(format!("paid {order_id}"))
    }

    #[redis_lock(key = "order:<order_id>", ttl = "30s", or_else = refuse)]
    async fn status(Path(order_id): Path<u64>) -> Result<String, StatusCode> {
        Ok(format!("paid {order_id}"))
    }

    #[redis_lock(key = "order:<order_id>", ttl = "30s", or_else = lock_runtime::axum::refuse)]
    async fn tuple(Path(order_id): Path<u64>) -> Result<String, (StatusCode, String)> {
        Ok(format!("paid {order_id}"))
    }

    #[redis_lock(key = "order:<order_id>", ttl = "30s", or_else = refuse)]
    async fn response(Path(order_id): Path<u64>) -> Response {
        Response::new(format!("paid {order_id}").into())
    }

    #[redis_lock(key = "order:<order_id>", ttl = "30s", or_else = |error| Err(Problem::from(error).name_key()))]
    async fn open(Path(order_id): Path<u64>) -> Result<String, Problem> {
        Ok(format!("paid {order_id}"))
    }

    #[redis_lock(key = "order:<order_id>", ttl = "30s", hold_after_ok = "10m")]
    async fn once(Path(order_id): Path<u64>) -> Result<String, LockError> {
        Ok(format!("paid {order_id}"))
    }

    #[redis_lock(
        key = "order:<order_id>",
        ttl = "30s",
        hold_after_ok = "10m",
        or_else = |error| Err(Problem::from(error).done_is_ok())
    )]
    async fn repeatable(Path(order_id): Path<u64>) -> Result<String, Problem> {
        Ok(format!("paid {order_id}"))
    }

    #[redis_lock(key = "order:<order_id>", ttl = Duration::ZERO)]
    async fn usage_error(Path(order_id): Path<u64>) -> Result<String, LockError> {
        Ok(format!("paid {order_id}"))
    }

    async fn error_responses(route: &str) -> [hyper::Response<String>; 3] {
        let locks = LockManager::in_memory();
        super::error_responses(serve(&locks).await, &locks, route).await
    }

    async fn serve(locks: &LockManager) -> SocketAddr {
        let listener = tokio::net::TcpListener::bind(("127.0.0.1", 0))
            .await
            .unwrap();
        let address = listener.local_addr().unwrap();
        let routes = Router::new()
            .route("/plain/{order_id}", post(plain))
            .route("/boxed/{order_id}", post(boxed))
            .route("/status/{order_id}", post(status))
            .route("/tuple/{order_id}", post(tuple))
            .route("/response/{order_id}", post(response))
            .route("/open/{order_id}", post(open))
            .route("/once/{order_id}", post(once))
            .route("/repeatable/{order_id}", post(repeatable))
            .route("/usage_error/{order_id}", post(usage_error))
            .layer(locks.layer());
        // The server stops with the test's runtime.
        tokio::spawn(async move { axum::serve(listener, routes).await });
        address
    }

    #[tokio::test]
    async fn lock_errors_become_problem_responses() {
        for route in ["plain", "boxed", "response"] {
            assert_problems(&error_responses(route).await);
        }
    }

    #[tokio::test]
    async fn refuse_function_turns_lock_errors_into_status_codes_and_tuples() {
        assert_eq!(statuses(&error_responses("status").await), [409, 503, 500]);
        let responses = error_responses("tuple").await;
        assert_eq!(statuses(&responses), [409, 503, 500]);
        assert!(
            responses[0].body().contains("in progress"),
            "{}",
            responses[0].body()
        );
    }

    #[tokio::test]
    async fn duplicate_request_gets_409_unless_done_is_ok_is_set() {
        let server = serve(&LockManager::in_memory()).await;
        for (path, status) in [("/once/7", 409), ("/repeatable/8", 200)] {
            assert_eq!(request(server, "POST", path, "").await.status(), 200);
            let again = request(server, "POST", path, "").await;
            assert_eq!(
                (
                    again.status().as_u16(),
                    again.headers().contains_key("retry-after")
                ),
                (status, false)
            );
            assert_eq!(again.body().is_empty(), status == 200, "{}", again.body());
        }
    }

    #[tokio::test]
    async fn name_key_option_adds_the_key_to_the_response() {
        let [busy, ..] = error_responses("open").await;
        let body: serde_json::Value = serde_json::from_str(busy.body()).unwrap();
        assert_eq!(body["key"], "lock:order:7");
    }
}

/// The response must not invite a retry, because a client that retried after the retention period
/// would run the work twice.
#[test]
fn response_for_completed_work_has_no_retry_after_header() {
    use actix_web::ResponseError;

    let done = LockError::builder(lock_runtime::LockErrorKind::Busy)
        .retry_after(TTL)
        .holder("orders", true)
        .build();
    let response = done.error_response();
    assert_eq!(
        (
            response.status().as_u16(),
            response.headers().contains_key("retry-after")
        ),
        (409, false)
    );
    assert_eq!(
        tonic::Status::from(done.clone()).code(),
        tonic::Code::AlreadyExists
    );
    let response = lock_runtime::actix::refuse(lock_runtime::Problem::from(done).done_is_ok());
    assert_eq!(
        (
            response.status().as_u16(),
            response.headers().contains_key("content-type")
        ),
        (200, false)
    );
}

/// A holder usually releases its lock long before the lease expires. With `hold_after_ok`, a client
/// that waited for the whole lease could even miss the retained key and run the work twice.
#[tokio::test]
async fn retry_after_is_one_second_unless_the_key_is_retained() {
    #[redis_lock(key = "order:<id>", ttl = "30s", hold_after_ok = "10s")]
    async fn pay(id: u64) -> Result<(), LockError> {
        Ok(())
    }
    #[redis_lock(key = "order:<id>", ttl = "10m", hold_at_least = "5m")]
    async fn refresh(id: u64) -> Result<(), LockError> {
        Ok(())
    }
    let locks = LockManager::in_memory();
    let _held = hold(locks.lock("order:7", TTL)).await;
    let seconds = |outcome: Result<(), LockError>| {
        lock_runtime::Problem::from(outcome.unwrap_err())
            .retry_after()
            .expect("the response should allow a retry")
    };
    assert_eq!(seconds(locks.scope(pay(7)).await), 1);
    assert_eq!(seconds(locks.scope(refresh(7)).await), 1);
    locks.scope(refresh(8)).await.unwrap();
    let retained = seconds(locks.scope(refresh(8)).await);
    assert!((200..=300).contains(&retained), "{retained}");
}

#[tokio::test]
async fn invalid_value_in_a_key_is_a_client_error_unless_a_locked_body_has_started() {
    #[redis_lock(key = "stock:<sku>", for sku in skus, ttl = "30s")]
    async fn reserve(skus: &[String]) -> Result<(), LockError> {
        Ok(())
    }
    #[redis_lock(key = "order:1", ttl = "30s")]
    async fn pay(skus: &[String]) -> Result<(), LockError> {
        reserve(skus).await
    }
    let statuses = |error: LockError| {
        let http = lock_runtime::Problem::from(error.clone()).status();
        (http, tonic::Status::from(error).code())
    };
    let locks = LockManager::in_memory();
    for cart in [
        vec![],
        vec![" ".to_owned()],
        vec!["x".repeat(2_000)],
        (0..2_000).map(|sku| sku.to_string()).collect(),
    ] {
        let error = locks.scope(reserve(&cart)).await.unwrap_err();
        assert_eq!(statuses(error), (400, tonic::Code::InvalidArgument));
        let error = locks.scope(pay(&cart)).await.unwrap_err();
        assert_eq!(statuses(error), (500, tonic::Code::Internal));
    }
    // No other value from the client would help.
    let unordered = LockError::builder(lock_runtime::LockErrorKind::InvalidKey)
        .key_fault(lock_runtime::KeyFault::Unordered("cart"));
    assert_eq!(statuses(unordered.build()).0, 500);
}

/// Clients and proxies that retry automatically must not retry a request whose body has started.
#[test]
fn error_after_the_body_started_is_not_retryable() {
    use actix_web::ResponseError;

    let unavailable = || LockError::builder(lock_runtime::LockErrorKind::Unavailable);
    for (error, status, retries) in [
        (unavailable().build(), 503, true),
        (unavailable().held(TTL).build(), 500, false),
    ] {
        let response = error.error_response();
        assert_eq!(
            (
                response.status().as_u16(),
                response.headers().contains_key("retry-after")
            ),
            (status, retries)
        );
        assert_eq!(
            tonic::Status::from(error).code() == tonic::Code::Unavailable,
            retries
        );
    }
}

/// The response does not invite an automatic retry if part of the work may be complete
/// (guarantee 4).
#[tokio::test]
async fn partially_completed_work_is_not_retryable() {
    #[redis_lock(key = "order:<id>", ttl = "30s")]
    async fn pay(id: u64, faults: Option<&lock_runtime::Faults>) -> Result<(), LockError> {
        faults.into_iter().for_each(lock_runtime::Faults::go_down);
        reserve(id).await
    }
    #[redis_lock(key = "stock:<id>", ttl = "30s")]
    async fn reserve(id: u64) -> Result<(), LockError> {
        Ok(())
    }
    #[redis_lock(key = "payment:<id>", for id in ids, ttl = "30s", hold_after_ok = "10m")]
    async fn pay_all(ids: &[u64]) -> Result<(), LockError> {
        Ok(())
    }
    #[redis_lock(key = "order:<id>", ttl = "30s", manager = locks)]
    async fn pay_with_guard(locks: &LockManager, id: u64) -> Result<(), LockError> {
        locks
            .lock(Key::verbatim(format!("stock:{id}")), TTL)
            .acquire(OnDrop::Release)
            .await
            .map(drop)
    }
    let response = |outcome: Result<(), LockError>| {
        let response = axum::response::IntoResponse::into_response(outcome.unwrap_err());
        (
            response.status().as_u16(),
            response.headers().contains_key("retry-after"),
        )
    };
    let locks = LockManager::in_memory();
    let faults = locks.faults().unwrap();
    faults.give_to("stock:7", "another process", TTL);
    assert_eq!(response(locks.scope(reserve(7)).await), (409, true));
    assert_eq!(response(locks.scope(pay(7, None)).await), (409, false));
    assert_eq!(response(pay_with_guard(&locks, 7).await), (409, false));
    locks.scope(pay_all(&[1, 2])).await.unwrap();
    assert_eq!(response(locks.scope(pay_all(&[2, 3])).await), (409, false));
    assert_eq!(
        response(locks.scope(pay(8, Some(&faults))).await),
        (500, false)
    );
    assert_eq!(response(locks.scope(reserve(8)).await), (503, true));
}

/// Asserts that the method, both HTTP frameworks and gRPC agree on whether to retry.
#[track_caller]
fn assert_retryable(error: &LockError, expected: bool) {
    let axum = axum::response::IntoResponse::into_response(error.clone());
    let actix = actix_web::ResponseError::error_response(error);
    let grpc = tonic::Status::from(error.clone()).code();
    let decisions = [
        error.is_retryable(),
        axum.headers().contains_key("retry-after"),
        actix.headers().contains_key("retry-after"),
        matches!(grpc, tonic::Code::Aborted | tonic::Code::Unavailable),
    ];
    assert_eq!(decisions, [expected; 4], "{error:?}");
}

/// Guarantee 4.
#[test]
fn only_busy_and_unavailable_are_retryable_and_only_before_work_has_started() {
    use lock_runtime::LockErrorKind as Kind;

    for (kind, expected) in [
        (Kind::Busy, true),
        (Kind::Unavailable, true),
        (Kind::Lost, false),
        (Kind::InvalidKey, false),
        (Kind::InvalidOption, false),
        (Kind::Reentrant, false),
        (Kind::NotConfigured, false),
        (Kind::AlreadyConfigured, false),
        (Kind::Connect, false),
    ] {
        assert_retryable(&LockError::builder(kind).build(), expected);
        assert_retryable(&LockError::builder(kind).held(TTL).build(), false);
    }
    let blank = LockError::builder(Kind::InvalidKey).key_fault(lock_runtime::KeyFault::Empty);
    assert_retryable(&blank.build(), false);
}

/// None of these errors has `held`, so that method alone would allow every retry (guarantee 4).
#[tokio::test]
async fn retained_key_is_retryable_unless_its_work_is_done_or_partly_done() {
    #[redis_lock(key = "payment:<id>", for id in ids, ttl = "30s", hold_after_ok = "10m")]
    async fn pay(ids: &[u64]) -> Result<(), LockError> {
        Ok(())
    }
    #[redis_lock(key = "refresh", ttl = "10m", hold_at_least = "5m")]
    async fn refresh() -> Result<(), LockError> {
        Ok(())
    }
    let locks = LockManager::in_memory();
    locks.scope(pay(&[1])).await.unwrap();
    locks.scope(refresh()).await.unwrap();
    let _running = hold(locks.lock("payment:3", TTL)).await;
    for (outcome, expected) in [
        (locks.scope(pay(&[1])).await, false),
        (locks.scope(pay(&[1, 2])).await, false),
        (locks.scope(pay(&[3])).await, true),
        (locks.scope(pay(&[2, 3])).await, true),
        (locks.scope(refresh()).await, true),
    ] {
        let error = outcome.unwrap_err();
        assert_eq!((error.is_busy(), error.held()), (true, None));
        assert_retryable(&error, expected);
    }
}

mod with_actix {
    use actix_web::{App, HttpResponse, HttpServer, web};
    use lock_runtime::actix::refuse;

    use super::*;

    #[redis_lock(key = "order:<order_id>", ttl = "30s")]
    async fn plain(order_id: web::Path<u64>) -> Result<String, LockError> {
        Ok(format!("paid {order_id}"))
    }

    #[redis_lock(key = "order:<order_id>", ttl = "30s")]
    async fn boxed(order_id: web::Path<u64>) -> actix_web::Result<String> {
        Ok(format!("paid {order_id}"))
    }

    #[redis_lock(key = "order:<order_id>", ttl = "30s", or_else = refuse)]
    async fn response(order_id: web::Path<u64>) -> HttpResponse {
        HttpResponse::Ok().body(format!("paid {order_id}"))
    }

    #[redis_lock(key = "order:<order_id>", ttl = Duration::ZERO)]
    async fn usage_error(order_id: web::Path<u64>) -> Result<String, LockError> {
        Ok(format!("paid {order_id}"))
    }

    #[tokio::test]
    async fn lock_errors_become_problem_responses() {
        for route in ["plain", "boxed", "response"] {
            let locks = LockManager::in_memory();
            let listener = std::net::TcpListener::bind(("127.0.0.1", 0)).unwrap();
            let address = listener.local_addr().unwrap();
            let layer = locks.layer();
            let app = move || {
                App::new()
                    .wrap(layer.clone())
                    .route("/plain/{order_id}", web::post().to(plain))
                    .route("/boxed/{order_id}", web::post().to(boxed))
                    .route("/response/{order_id}", web::post().to(response))
                    .route("/usage_error/{order_id}", web::post().to(usage_error))
            };
            let server = HttpServer::new(app)
                .workers(1)
                .disable_signals()
                .listen(listener)
                .unwrap()
                .run();
            let handle = server.handle();
            let task = tokio::spawn(server);
            assert_problems(&error_responses(address, &locks, route).await);
            handle.stop(false).await;
            task.await.unwrap().unwrap();
        }
    }
}

mod with_tonic {
    use tonic::transport::{Endpoint, Server, server::TcpIncoming};
    use tonic::{Code, Request, Response, Status};

    use super::*;
    use crate::frameworks::tonic_service::{Orders, OrdersServer, call};

    struct Checkout;

    #[tonic::async_trait]
    impl Orders for Checkout {
        #[redis_lock(key = "order:<request.get_ref()>", ttl = Duration::from_secs(*request.get_ref()))]
        async fn pay(&self, request: Request<u64>) -> Result<Response<u64>, Status> {
            Ok(Response::new(request.into_inner()))
        }
    }

    #[tokio::test]
    async fn lock_errors_become_grpc_statuses() {
        let locks = LockManager::in_memory();
        let listener = tokio::net::TcpListener::bind(("127.0.0.1", 0))
            .await
            .unwrap();
        let address = listener.local_addr().unwrap();
        let service = Server::builder()
            .layer(locks.layer())
            .add_service(OrdersServer(Arc::new(Checkout)));
        // The server stops with the test's runtime.
        tokio::spawn(service.serve_with_incoming(TcpIncoming::from(listener)));
        let channel = Endpoint::new(format!("http://{address}"))
            .unwrap()
            .connect()
            .await
            .unwrap();

        assert_eq!(call(&channel, 7).await, Ok(7));
        let held = hold(locks.lock("order:7", TTL)).await;
        let (code, message) = call(&channel, 7).await.unwrap_err();
        assert_eq!(code, Code::Aborted);
        assert!(!message.contains("order"), "{message}");
        held.release().await;
        // Order 0 has a ttl of zero, which is a usage error.
        assert_eq!(call(&channel, 0).await.unwrap_err().0, Code::Internal);
        locks.shutdown(PATIENCE).await.unwrap();
        assert_eq!(call(&channel, 7).await.unwrap_err().0, Code::Unavailable);
    }
}
