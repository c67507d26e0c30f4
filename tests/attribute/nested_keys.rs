//! A `Key` in a placeholder would be encoded twice, and would not exclude the lock that it names
//! (guarantee 1). `refusals/key_in_a_key.rs` has the full messages.

use super::diagnostics::Compiler;

const WITH_DISPLAY: &str = r#"
use std::sync::Arc;
use lock_runtime::{Key, LockError, key_part, lock_key, redis_lock};

#[redis_lock(key = "<key>", verbatim, ttl = "30s")] // fails
pub async fn unencoded(key: Key) -> Result<(), LockError> { Ok(()) }

#[redis_lock(key = "<key>", for key in keys, ttl = "30s")] // fails
pub async fn each(keys: &[Key]) -> Result<(), LockError> { Ok(()) }

pub fn others(key: &&Key, shared: Arc<Key>, sku: &str) {
    lock_key!("<key>:stock:<sku>"); // fails
    lock_key!("<shared>"); // fails
    lock_key!("<key.clone()>"); // fails
    key_part(key); // fails
    Key::verbatim(key); // fails
    format!("{key}"); // fails
}
"#;

const WITH_DEBUG: &str = r#"
use std::{borrow::Cow, rc::Rc, sync::{Arc, LazyLock}};
use lock_runtime::{Key, LockError, lock_key, redis_lock};

pub struct Job { key: Key, parent: Option<Arc<Key>>, others: Vec<Key>, pair: [Key; 2] }

static SWEEP: LazyLock<Key> = LazyLock::new(|| Key::verbatim("sweep"));

#[redis_lock(key = "<key:?>", ttl = "30s")] // fails
pub async fn owned(key: Key) -> Result<(), LockError> { Ok(()) }

#[redis_lock(key = "<key:#?>", for key in keys, verbatim, ttl = "30s")] // fails
pub async fn each(keys: &[Key]) -> Result<(), LockError> { Ok(()) }

pub fn others(a: &&Key, b: &mut Key, c: Box<Key>, d: Rc<Key>, e: Cow<'_, Key>, job: &Job) {
    lock_key!("<a:?>"); // fails
    lock_key!("<b:20?>"); // fails
    lock_key!("<c:x?>"); // fails
    lock_key!("<d:?>"); // fails
    lock_key!("<e:?>"); // fails
    lock_key!("<SWEEP:?>"); // fails
    lock_key!("<job.key:?>"); // fails
    lock_key!("<job.parent:?>"); // fails
    lock_key!("<job.others:?>"); // fails
    lock_key!("<job.others[0]:?>"); // fails
    lock_key!("<job.others.first():?>"); // fails
    lock_key!("<job.pair:?>"); // fails
    lock_key!("<job.others.len():?>:<job.parent.is_some():#?>");
}
"#;

#[test]
fn key_has_no_display() {
    Compiler::find().assert_marked_lines_fail(WITH_DISPLAY, "on", "Display");
}

#[test]
fn debug_placeholder_rejects_a_key_in_pointers_and_containers() {
    Compiler::find().assert_marked_lines_fail(WITH_DEBUG, "on", "encoded twice");
}
