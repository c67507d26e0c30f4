//! The README's handler, the advice on authorization, and the recipe for duplicate requests.

use super::harness::Event::{
    CallerLeaves, Duplicate, Hang, Kill, LeaseLost, NestedBusy, NestedDone, Panic,
};
use super::harness::Verdict::{Lost, Repeated, Reported};
use super::harness::{
    Event, Reply, Verdict, Work, exceptions, ledger, prepare, under_outer_lock, work,
};
use super::{ORDERS, assert_documented};

/// The harness's gateway ignores idempotency keys, so it charges twice where the manual says that
/// the key is needed.
const PAYMENT_EXCEPTIONS: [(Event, Verdict); 6] = [
    (Panic, Repeated),
    (Hang, Repeated),
    (NestedBusy, Reported),
    (NestedDone, Reported),
    (LeaseLost, Repeated),
    (Kill, Repeated),
];

mod handler {
    use std::time::Duration;

    use axum::http::{Request, StatusCode, header};
    use axum::{Router, extract::Path, routing::post};
    use lock_runtime::{LockError as AppError, LockManager, redis_lock};
    use tower::ServiceExt as _;
    use tower_http::timeout::TimeoutLayer;

    use super::*;

    include!("../recipes/handler.rs");

    async fn set_charging(_id: i64) -> Result<Option<String>, AppError> {
        Ok((!ledger().has("paid")).then(String::new))
    }

    async fn charge(_id: i64, _idempotency_key: &str) -> Result<(), AppError> {
        work().await
    }

    async fn set_paid(_id: i64) -> Result<(), AppError> {
        ledger().record("paid");
        Ok(())
    }

    async fn send(routes: Router) -> Reply {
        let request = Request::post("/orders/7/pay").body(String::new());
        let response = routes.oneshot(request.unwrap()).await.unwrap();
        if response.status().is_success() {
            Reply::Done
        } else if response.headers().contains_key(header::RETRY_AFTER) {
            Reply::Retry
        } else {
            Reply::Failed
        }
    }

    #[test]
    fn order_is_charged_once_within_the_stated_limits() {
        let found = exceptions(Work::Irreversible, async |locks| send(routes(locks)).await);
        assert_eq!(found, PAYMENT_EXCEPTIONS);
        let readme = include_str!("../../../README.md");
        assert_documented(readme, include_str!("../recipes/handler.rs"));
    }

    #[tokio::test(start_paused = true)]
    async fn hung_request_ends_after_its_client_has_left() {
        let (folder, locks) = (tests::temp_dir(), LockManager::in_memory());
        prepare(folder.path(), Hang);
        let request = tokio::time::timeout(Duration::from_secs(1), send(routes(&locks)));
        request.await.unwrap_err();
        let unfinished = locks.shutdown(Duration::from_secs(10)).await.unwrap_err();
        assert_eq!(unfinished.requests, 1);
        locks.shutdown(Duration::from_secs(51)).await.unwrap();
    }

    mod control {
        use super::*;

        include!("controls/handler.rs");

        #[test]
        fn handler_without_a_check_charges_every_retry() {
            let found = exceptions(Work::Irreversible, async |locks| send(routes(locks)).await);
            assert_eq!(
                found[..2],
                [(Duplicate, Repeated), (CallerLeaves, Repeated)]
            );
        }
    }
}

mod authorization {
    use std::sync::{Arc, Mutex};
    use std::time::Duration;

    use axum::extract::{FromRequestParts, Path, State};
    use axum::http::{Request, StatusCode, request::Parts};
    use axum::{RequestPartsExt as _, Router, routing::post};
    use futures_util::future::join_all;
    use lock_runtime::{LockError, LockManager, redis_lock};
    use tower::ServiceExt as _;

    type Database = Arc<Mutex<Vec<Order>>>;

    /// As an extractor, it loads the order and checks its owner.
    #[derive(Clone, Copy)]
    struct Order {
        id: usize,
        owner: &'static str,
        items: u32,
    }

    impl FromRequestParts<Database> for Order {
        type Rejection = StatusCode;

        async fn from_request_parts(parts: &mut Parts, db: &Database) -> Result<Self, StatusCode> {
            let Path(id) = parts.extract::<Path<usize>>().await.unwrap();
            let order = db.lock().unwrap()[id];
            let is_owner = parts.headers["user"] == order.owner;
            is_owner.then_some(order).ok_or(StatusCode::FORBIDDEN)
        }
    }

    #[redis_lock(key = "order:<authorized.id>", ttl = "30s", wait = "5s")]
    async fn add_item(State(db): State<Database>, authorized: Order) -> Result<(), LockError> {
        let mut order = db.lock().unwrap()[authorized.id];
        order.items += 1;
        tokio::time::sleep(Duration::from_secs(1)).await;
        db.lock().unwrap()[order.id] = order;
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn handler_that_reads_the_row_again_loses_no_update() {
        let (owner, items) = ("customer-1", 0);
        let orders = (0..20).map(|id| Order { id, owner, items });
        let db = Database::new(Mutex::new(orders.collect()));
        let routes = Router::new()
            .route("/{id}", post(add_item))
            .layer(LockManager::in_memory().layer().finish_on_cancel())
            .with_state(Arc::clone(&db));
        let clients = (0..40).map(async |client| {
            let request = Request::post(format!("/{}", client / 2)).header("user", owner);
            let response = routes.clone().oneshot(request.body(String::new()).unwrap());
            response.await.unwrap().status()
        });
        assert_eq!(join_all(clients).await, [StatusCode::OK; 40]);
        let items: u32 = db.lock().unwrap().iter().map(|order| order.items).sum();
        assert_eq!(items, 40);
    }
}

mod duplicates {
    use std::time::Duration;

    use lock_runtime::{LockManager, OnDrop};

    use super::*;

    include!("../recipes/duplicates.rs");

    async fn charge(_customer: u64, _request_id: &str) -> Result<(), LockError> {
        work().await
    }

    fn reply(status: u16) -> Reply {
        match status {
            200 => Reply::Done,
            409 | 503 => Reply::Retry,
            _ => Reply::Failed,
        }
    }

    #[test]
    fn request_is_charged_once_within_the_stated_limits() {
        let attempt = async |_: &_| reply(status_of_payment(1, "7".to_owned()).await);
        assert_eq!(exceptions(Work::Irreversible, attempt), PAYMENT_EXCEPTIONS);
        assert_documented(ORDERS, include_str!("../recipes/duplicates.rs"));
    }

    #[tokio::test(start_paused = true)]
    async fn duplicate_under_an_outer_lock_succeeds_if_paid_and_never_invites_a_retry() {
        let (folder, locks) = (tests::temp_dir(), LockManager::in_memory());
        prepare(folder.path(), Duplicate);
        locks
            .faults()
            .unwrap()
            .give_to("payment:1:8", "another", Duration::from_secs(30));
        for (request_id, status) in [("7", 200), ("7", 200), ("8", 500)] {
            let call = under_outer_lock(status_of_payment(1, request_id.to_owned()));
            assert_eq!(locks.scope(call).await, status);
        }
        assert_eq!(ledger().count("started"), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn customers_with_the_same_request_id_are_each_charged_once() {
        let (folder, locks) = (tests::temp_dir(), LockManager::in_memory());
        prepare(folder.path(), Duplicate);
        for customer in [1, 2, 1, 2] {
            let call = status_of_payment(customer, "7".to_owned());
            assert_eq!(locks.scope(call).await, 200);
        }
        assert_eq!(ledger().count("finished"), 2);
    }

    #[tokio::test]
    async fn is_retryable_misses_a_guard_and_another_task_as_documented() {
        let (locks, ttl) = (LockManager::in_memory(), Duration::from_secs(30));
        locks.faults().unwrap().give_to("inner", "another", ttl);
        let inner = || {
            let locks = locks.clone();
            async move {
                locks
                    .lock("inner", ttl)
                    .acquire(OnDrop::Release)
                    .await
                    .unwrap_err()
                    .is_retryable()
            }
        };
        let body = async {
            let spawned = tokio::spawn(inner()).await.unwrap();
            Ok::<_, LockError>((inner().await, spawned))
        };
        let (nested, spawned) = locks.lock("outer", ttl).run(body).await.unwrap();
        assert_eq!((nested, spawned), (false, true));

        let _guard = locks
            .lock("outer", ttl)
            .acquire(OnDrop::Release)
            .await
            .unwrap();
        assert!(inner().await);
    }

    mod control {
        use super::*;

        include!("controls/duplicates.rs");

        #[test]
        fn status_that_ignores_held_takes_a_nested_error_for_its_own() {
            let attempt = async |_: &_| reply(status_of_payment(1, "7".to_owned()).await);
            let found = exceptions(Work::Irreversible, attempt);
            assert_eq!(found[2..4], [(NestedBusy, Repeated), (NestedDone, Lost)]);
        }
    }
}
