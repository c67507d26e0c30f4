//! `Key::verbatim` keeps the bytes of every key that `lock`, `lock_all` and `key = EXPR` locked when
//! they accepted any text. Otherwise old and new processes would not exclude each other.

use std::borrow::Cow;
use std::fmt::{Debug, Display};

use lock_runtime::{Key, KeyFault, LockManager, MAX_KEY_BYTES, key_part, lock_key, redis_lock};
use proptest::prelude::*;

use super::key_macro::{Locked, TTL, for_all, keys_of, outcome};
use super::templates::uniqueness::text;

type Expected = Result<Vec<String>, Option<KeyFault>>;

/// Returns the key that the guard API stored for `text`, or its fault.
fn old_guard(text: &str) -> Expected {
    match text {
        "" => Err(Some(KeyFault::Empty)),
        _ if text.len() > MAX_KEY_BYTES => Err(Some(KeyFault::TooLong)),
        _ if text.starts_with("lock:") => Err(None),
        _ => Ok(vec![format!("lock:{text}")]),
    }
}

/// Like [`old_guard`], for `key = EXPR`, which also rejected blank text.
fn old_expression(text: &str) -> Expected {
    let is_blank = text.chars().all(|c| c.is_whitespace() || c.is_control());
    old_guard(if is_blank && text.len() <= MAX_KEY_BYTES {
        ""
    } else {
        text
    })
}

fn found(result: Locked) -> Expected {
    outcome(result).map_err(|(_, fault)| fault)
}

/// Defines a function that returns its keys.
macro_rules! locked {
    ($name:ident($value:ident: $type:ty): $($options:tt)*) => {
        #[redis_lock($($options)*, ttl = TTL, manager = locks, lease = lease)]
        async fn $name(locks: &LockManager, $value: $type) -> Locked {
            Ok(lease.keys().map(str::to_owned).collect())
        }
    };
}

locked!(display(value: impl Display): key = Key::verbatim(&value));
locked!(formatted(sku: &str): key = Key::verbatim(format!("stock:{sku}")));
locked!(encoded(sku: &str): key = Key::verbatim(format!("stock:{}", key_part(sku))));
locked!(each(names: &[&str]): key = Key::verbatim(name), for name in names);
locked!(template(sku: &str): key = "stock:<sku>");
locked!(raw_template(sku: &str): key = "stock:<sku>", verbatim);
locked!(quoted(id: u64): key = "<'{REGION}'>:<'${app.region}'>:<'#{@settings.region}'>:<id>");

fn names() -> impl Strategy<Value = String> {
    let start =
        prop::sample::select(&["", "", "", "lock:", "wallet:<id>", "null", "[redacted]"][..]);
    (start, text()).prop_map(|(start, rest)| format!("{start}{rest}"))
}

#[test]
fn guard_keeps_its_key() {
    for_all(&(names(), any::<char>()), async |locks, (name, letter)| {
        for request in [
            locks.lock(Key::verbatim(name.clone()), TTL),
            locks.lock(Key::verbatim(&name), TTL),
            locks.lock(Key::verbatim(name.as_str()), TTL),
            locks.lock(Key::verbatim(Cow::from(&name)), TTL),
            locks.lock(Key::verbatim(Box::<str>::from(&*name)), TTL),
            locks.lock_all([&name, &name].map(Key::verbatim), TTL),
        ] {
            prop_assert_eq!(found(keys_of(request).await), old_guard(&name));
        }
        let result = keys_of(locks.lock(Key::verbatim(letter), TTL)).await;
        prop_assert_eq!(found(result), old_guard(&letter.to_string()));
        Ok(())
    });
}

#[test]
fn attribute_keeps_its_key() {
    for_all(&(names(), any::<u64>()), async |locks, (name, id)| {
        let raw = format!("stock:{name}");
        let escaped = format!("stock:{}", key_part(&name));
        let lookalikes = format!("{{REGION}}:${{app.region}}:#{{@settings.region}}:{id}");
        for (result, text) in [
            (display(locks, &name).await, &name),
            (display(locks, id).await, &id.to_string()),
            (each(locks, &[&name, &name]).await, &name),
            (formatted(locks, &name).await, &raw),
            (encoded(locks, &name).await, &escaped),
            (quoted(locks, id).await, &lookalikes),
        ] {
            prop_assert_eq!(found(result), old_expression(text));
        }
        for (result, text) in [
            (template(locks, &name).await, &escaped),
            (raw_template(locks, &name).await, &raw),
        ] {
            // A placeholder also rejects a blank value.
            if old_expression(&name) != Err(Some(KeyFault::Empty)) {
                prop_assert_eq!(found(result), old_expression(text));
            }
        }
        Ok(())
    });
}

locked!(twice(key: &Key): key = "<key.as_str().unwrap_or_default()>");
locked!(padded(key: &Key): key = "<key.as_str().unwrap_or_default():_^40>:a");
locked!(once(key: &Key): key = "<key.as_str().unwrap_or_default()>:a", verbatim);
locked!(printed(key: &Key): key = debug_key(key));
locked!(raw_printed(key: &Key): key = Key::verbatim(format!("{key:?}")));
locked!(generic(value: impl Debug): key = "<value:?>");

fn debug_key(key: &Key) -> Key {
    let text = format!("{key:?}");
    lock_key!("<text>")
}

/// A placeholder used to accept a `Key`, and inserted its text, or `Key("text")` with `:?`. The
/// upgrade steps keep those keys, and so do the forms that still compile.
#[test]
fn key_inside_a_key_keeps_its_bytes() {
    for_all(&text(), async |locks, sku| {
        let key = lock_key!("{shop:7}:stock:<sku>");
        let Ok(inner) = key.as_str() else {
            prop_assert!(twice(locks, &key).await.is_err());
            prop_assert!(generic(locks, &key).await.is_err());
            return Ok(());
        };
        prop_assert_eq!(inner, format!("{{shop:7}}:stock:{}", key_part(&sku)));
        let debug = format!("Key({inner:?})");
        prop_assert_eq!(format!("{key:#?}"), format!("Key(\n    {inner:?},\n)"));
        for (result, text) in [
            (twice(locks, &key).await, key_part(inner)),
            (
                padded(locks, &key).await,
                key_part(format!("{inner:_^40}")) + ":a",
            ),
            (once(locks, &key).await, format!("{inner}:a")),
            (printed(locks, &key).await, key_part(&debug)),
            (raw_printed(locks, &key).await, debug.clone()),
            (generic(locks, &key).await, key_part(&debug)),
            (
                generic(locks, (7, &key)).await,
                key_part(format!("(7, {debug})")),
            ),
        ] {
            prop_assert_eq!(found(result), old_expression(&text));
        }
        Ok(())
    });
}
