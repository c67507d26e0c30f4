//! A `serde_json::Value` in a key. A missing field prints as `null`, which must not give unrelated
//! calls one lock.

use std::fmt::Display;
use std::sync::Arc;

use lock_runtime::{KeyFault, LockError, LockManager, Problem, redis_lock};
use serde_json::value::to_raw_value;
use serde_json::{Value, json};
use tokio::runtime::Builder;

type Key = Result<String, LockError>;

/// Defines a function that returns its last key.
macro_rules! locked {
    ($name:ident($value:ident: $type:ty): $($options:tt)*) => {
        #[redis_lock($($options)*, ttl = "30s", lease = lock)]
        async fn $name($value: $type) -> Key {
            Ok(lock.keys().last().unwrap().to_owned())
        }
    };
}

locked!(plain(event: &Value): key = r#"event:<event["id"]>"#);
locked!(nested(event: &Value): key = r#"event:<event["data"][0]["id"]>"#);
locked!(verbatim(event: &Value): key = r#"event:<event["id"]>"#, verbatim);
locked!(padded(event: &Value): key = r#"event:<event["id"]:08>"#);
locked!(filled(event: &Value): key = r#"event:<event["id"]:*^8>"#);
locked!(pretty(event: &Value): key = r#"event:<event["id"]:#>"#);
locked!(debug(event: &Value): key = r#"event:<event["id"]:?>"#);
locked!(pretty_debug(event: &Value): key = r#"event:<event["id"]:#?>"#);
locked!(optional(event: &Value): key = r#"event:<event.get("id"):?>"#);
locked!(each(events: &[Value]): key = r#"event:<event["id"]>"#, for event in events);
locked!(expression(event: &Value): key = lock_runtime::Key::verbatim(&event["id"]));
locked!(any(id: impl Display): key = "event:<id>");

fn run(call: impl Future<Output = Key>) -> Key {
    let locks = LockManager::builder().prefix("").build_in_memory();
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(locks.scope(call))
}

fn in_each_format(event: &Value) -> [Key; 8] {
    [
        run(plain(event)),
        run(verbatim(event)),
        run(padded(event)),
        run(filled(event)),
        run(pretty(event)),
        run(debug(event)),
        run(pretty_debug(event)),
        run(each(&[json!({"id": 1}), event.clone(), json!({"id": 2})])),
    ]
}

#[track_caller]
fn assert_empty(result: Key, placeholder: &'static str) {
    let error = result.unwrap_err();
    let fault = KeyFault::EmptyPlaceholder(placeholder);
    assert_eq!(error.key_fault(), Some(fault), "{error}");
    assert!(error.to_string().contains("JSON"), "{error}");
    assert_eq!(Problem::from(error).status(), 400);
}

#[test]
fn missing_null_or_empty_field_is_rejected() {
    for event in [json!({}), json!(7), json!({"id": null}), json!({"id": ""})] {
        for result in in_each_format(&event) {
            assert_empty(result, r#"event["id"]"#);
        }
        assert_empty(run(optional(&event)), r#"event.get("id")"#);
        assert_empty(run(nested(&event)), r#"event["data"][0]["id"]"#);
        let error = run(expression(&event)).unwrap_err();
        assert_eq!(error.key_fault(), Some(KeyFault::Empty));
    }
}

#[test]
fn null_is_rejected_behind_a_pointer_and_as_a_raw_value() {
    let raw = to_raw_value(&Value::Null).unwrap();
    for result in [
        run(any(Value::Null)),
        run(any(&&Value::Null)),
        run(any(Box::new(Value::Null))),
        run(any(Arc::new(Value::Null))),
        run(any(raw)),
    ] {
        assert_empty(result, "id");
    }
}

#[test]
fn string_keeps_its_quotes_unless_the_placeholder_unwraps_it() {
    let unwrapped = |id: &Value| lock_runtime::lock_key!("event:<id.as_str().unwrap_or_default()>");
    let typed = run(any("a")).unwrap();
    assert_ne!(run(any(json!("a"))).unwrap(), typed);
    assert_eq!(unwrapped(&json!("a")).as_str().unwrap(), typed);
    for other in [Value::Null, json!(7)] {
        assert!(unwrapped(&other).as_str().is_err());
    }
}

#[test]
fn other_values_and_the_text_null_keep_their_keys() {
    for (id, key) in [
        (json!("null"), r#"event:"null""#),
        (json!("a"), r#"event:"a""#),
        (json!(0), "event:0"),
        (json!(false), "event:false"),
    ] {
        let event = json!({"id": id});
        assert_eq!(run(plain(&event)).unwrap(), key);
        assert!(in_each_format(&event).iter().all(Result::is_ok), "{id}");
    }
    for text in ["null", "Null", r#""""#] {
        assert_eq!(run(any(text)).unwrap(), format!("event:{text}"));
    }
}
