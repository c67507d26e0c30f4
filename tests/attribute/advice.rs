//! Code that follows the advice of the compile errors in `refusals/` must compile and acquire its
//! lock. Valid code that merely resembles one of those compile-fail cases must also be accepted.

#![cfg_attr(snapshot_compiler, deny(deprecated))]

use std::sync::{Arc, LazyLock};

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use lock_runtime::axum::{FromProblem, refuse};
use lock_runtime::{Key, LockError, LockErrorKind, LockManager, lock_key, redis_lock};
use serde_json::Value;
use tests::calls::{run, run_while_held, run_with_keys};

type Outcome<T = ()> = Result<T, LockError>;

#[test]
fn key_template_accepts_an_extractor_field_and_a_loop_over_a_vec() {
    #[redis_lock(key = "user:<id.0>", key = "order:<id>", for id in &ids, ttl = "30s", wait = std::time::Duration::MAX, lease = lock)]
    async fn pay(id: Path<u64>, ids: Vec<u64>) -> Outcome<Vec<String>> {
        Ok(lock.keys().map(ToOwned::to_owned).collect())
    }

    assert_eq!(run(pay(Path(1), vec![2])).unwrap(), ["order:2", "user:1"]);
}

#[test]
fn key_expression_accepts_type_arguments() {
    fn user(name: &str) -> Key {
        let id = name.chars().collect::<String>();
        lock_key!("user:<id>")
    }

    #[redis_lock(key = user(name), ttl = "30s", lease = lock)]
    async fn encoded(name: &str) -> Outcome<String> {
        Ok(lock.key().to_owned())
    }

    #[redis_lock(key = Key::verbatim(format!("user:{}", name.chars().collect::<String>())), ttl = "30s", lease = lock)]
    async fn verbatim(name: &str) -> Outcome<String> {
        Ok(lock.key().to_owned())
    }

    assert_eq!(run(encoded("a/b")).unwrap(), "user:a%2Fb");
    assert_eq!(run(verbatim("a/b")).unwrap(), "user:a/b");
}

/// Defines a function with these key options, calls it, and returns the keys that it has locked.
macro_rules! keys {
    ([$($options:tt)*] $($name:ident: $type:ty = $value:expr),*) => {{
        #[redis_lock($($options)*, ttl = "30s")]
        async fn locked($($name: $type),*) -> Outcome {
            Ok(())
        }

        let (result, keys) = run_with_keys(locked($($value),*));
        result.unwrap();
        keys
    }};
}

#[test]
fn key_is_passed_whole_instead_of_in_a_placeholder() {
    let stock = |sku: &str| lock_key!("{shop:7}:stock:<sku>");
    let expected = ["{shop:7}:stock:A1"];
    assert_eq!(keys!([key = key] key: Key = stock("A1")), expected);
    assert_eq!(keys!([key = key] key: &&Key = &&stock("A1")), expected);
    assert_eq!(
        keys!([key = &*value] value: Arc<Key> = stock("A1").into()),
        expected
    );
    assert_eq!(
        keys!([key = &*value] value: Box<Key> = stock("A1").into()),
        expected
    );
    assert_eq!(
        keys!([key = key, for key in &keys] keys: Vec<Key> = vec![stock("A1")]),
        expected
    );
    assert_eq!(
        keys!([key = key, for key in keys] keys: &[Key] = &[stock("A1")]),
        expected
    );
}

#[test]
fn type_annotation_lets_a_template_format_a_variable_that_is_set_later() {
    let mut last: Option<u8> = None;
    let mut keys = Vec::new();
    for id in [1, 2] {
        keys.push(lock_key!("after:<last:?>"));
        last = Some(id);
    }
    assert_eq!(keys[1].as_str().unwrap(), "after:Some(1)");
}

#[test]
fn borrowed_str_keeps_its_text_with_key_verbatim() {
    let name = String::from("shop:eu/import");
    assert_eq!(
        keys!([key = Key::verbatim(name)] name: &str = &name),
        [&*name]
    );
    assert_eq!(
        keys!([key = "<name>"] name: &str = &name),
        ["shop%3Aeu%2Fimport"]
    );
}

#[test]
fn value_that_converts_to_a_string_keeps_that_text() {
    struct OnlyInto;

    #[expect(clippy::from_over_into, reason = "this form is under test")]
    impl Into<String> for OnlyInto {
        fn into(self) -> String {
            "a:b".to_owned()
        }
    }

    fn key(value: impl Into<String>) -> Key {
        Key::verbatim(Into::<String>::into(value))
    }

    assert_eq!([key(OnlyInto), key("a:b")], ["a:b"; 2].map(Key::verbatim));
    let found = keys!([key = Key::verbatim(Into::<String>::into(value))] value: impl Into<String> = OnlyInto);
    assert_eq!(found, ["a:b"]);
}

#[test]
fn placeholder_reads_a_lazy_static_string() {
    static REGION: LazyLock<String> = LazyLock::new(|| "eu".to_owned());

    assert_eq!(keys!([key = "jobs:<REGION.as_str()>"]), ["jobs:eu"]);
    assert_eq!(
        lock_key!("jobs:<REGION.as_str()>"),
        Key::verbatim("jobs:eu")
    );
}

#[test]
fn function_can_replace_a_verbatim_template() {
    fn stock(sku: &str) -> Key {
        Key::verbatim(format!("stock:{sku}"))
    }

    assert_eq!(
        keys!([key = stock(sku)] sku: &str = "TEE/M"),
        keys!([key = "stock:<sku>", verbatim] sku: &str = "TEE/M")
    );
}

#[test]
fn annotated_axum_handlers_return_409_if_the_lock_is_held() {
    #[redis_lock(key = "o", ttl = "30s", or_else = lock_runtime::axum::refuse)]
    async fn status() -> StatusCode {
        StatusCode::OK
    }

    #[redis_lock(key = "o", ttl = "30s")]
    async fn opaque() -> Result<impl IntoResponse, LockError> {
        Ok("paid")
    }

    assert_eq!(run_while_held("o", status()), StatusCode::CONFLICT);
    assert_eq!(
        run_while_held("o", opaque()).into_response().status(),
        StatusCode::CONFLICT
    );
}

#[test]
fn refuse_returns_each_type_for_which_it_is_suggested() {
    fn status<R: FromProblem + IntoResponse>() -> StatusCode {
        let error = LockError::builder(LockErrorKind::Busy).build();
        refuse::<R>(error).into_response().status()
    }

    let statuses = [
        status::<StatusCode>(),
        status::<(StatusCode, String)>(),
        status::<Response>(),
        status::<Result<(), StatusCode>>(),
        status::<Result<(), (StatusCode, String)>>(),
        status::<Result<(), Response>>(),
    ];
    assert_eq!(statuses, [StatusCode::CONFLICT; 6]);
}

#[test]
fn axum_handler_with_a_json_error_returns_409_if_the_lock_is_held() {
    #[redis_lock(key = "o", ttl = "30s", or_else = |error| Err((lock_runtime::axum::refuse(error), Json(serde_json::json!({ "error": "lock not acquired" })))))]
    async fn pay() -> Result<&'static str, (StatusCode, Json<Value>)> {
        Ok("paid")
    }

    assert_eq!(run(pay()).unwrap(), "paid");
    let (status, Json(body)) = run_while_held("o", pay()).unwrap_err();
    assert_eq!(status, StatusCode::CONFLICT);
    assert_eq!(body["error"], "lock not acquired");
}

/// The documentation of `FromLockError` gives this advice.
#[test]
fn error_stack_reports_contain_the_lock_error() {
    use error_stack::Report;

    #[derive(Debug, thiserror::Error)]
    #[error("the order was not synced")]
    struct SyncError;

    #[redis_lock(key = "o", ttl = "30s")]
    async fn direct() -> Result<(), Report<LockError>> {
        Ok(())
    }

    #[redis_lock(key = "o", ttl = "30s", or_else = |error| Err(Report::new(error).change_context(SyncError)))]
    async fn converted() -> Result<(), Report<SyncError>> {
        Ok(())
    }

    let report = run_while_held("o", direct()).unwrap_err();
    assert!(report.current_context().is_busy());
    let report = run_while_held("o", converted()).unwrap_err();
    assert!(report.downcast_ref().is_some_and(LockError::is_busy));
}

#[test]
fn manager_can_come_from_optional_field() {
    struct AppState {
        locks: Option<LockManager>,
    }

    #[redis_lock(key = "o", ttl = "30s", manager = state.locks.as_ref().expect("no lock manager"), if = state.locks.is_some())]
    async fn pay(state: State<Arc<AppState>>) -> Outcome {
        Ok(())
    }

    let with = |locks| pay(State(Arc::new(AppState { locks })));
    run(async { with(None).await.and(with(LockManager::current()).await) }).unwrap();
}

#[test]
fn manager_option_dereferences_nested_references_and_extractors() {
    #[redis_lock(key = "o", ttl = "30s", manager = locks)]
    async fn pay(locks: &&&&&State<actix_web::web::Data<LockManager>>) -> Outcome {
        Ok(())
    }

    run(async {
        pay(&&&&&State(actix_web::web::Data::new(
            LockManager::current().unwrap(),
        )))
        .await
    })
    .unwrap();
}

#[test]
fn or_else_accepts_user_function_named_skip() {
    fn skip<T: Default>(_: LockError) -> T {
        T::default()
    }

    #[redis_lock(key = "o", ttl = "30s", or_else = skip)]
    async fn count() -> u8 {
        1
    }

    assert_eq!(run_while_held("o", count()), 0);
}

#[test]
fn on_cancel_finish_accepts_a_send_type_that_is_named_like_an_actix_extractor() {
    struct Payload(u64);

    #[redis_lock(key = "o", ttl = "30s", on_cancel = finish)]
    async fn pay(payload: Payload) -> Outcome<u64> {
        Ok(payload.0)
    }

    assert_eq!(run(pay(Payload(7))).unwrap(), 7);
}

#[test]
fn on_cancel_finish_accepts_owned_arguments_and_borrows_that_only_options_use() {
    struct Shop;

    impl Shop {
        #[redis_lock(key = "o:<id>", ttl = "30s", manager = locks, lease = lock, on_cancel = finish)]
        async fn pay(
            self: Arc<Self>,
            locks: &LockManager,
            id: &'static str,
            format: Box<dyn Fn(&str) -> String + Send>,
        ) -> Outcome<impl std::fmt::Display + use<>> {
            drop(self);
            Ok(format(lock.key()))
        }
    }

    let key = run(async {
        let locks = LockManager::current().unwrap();
        let receipt = Arc::new(Shop).pay(&locks, "1", Box::new(str::to_owned));
        receipt.await.unwrap().to_string()
    });
    assert!(key.ends_with("o:1"), "{key}");
}
