//! The attributes below `#[redis_lock]` run outside the lock, so one that would commit a
//! transaction after the release is a compile error (guarantee 1).

use futures_util::future::BoxFuture;
use lock_runtime::{LockError, redis_lock};
use tests::calls::{run, run_while_held, run_with_keys};

use super::diagnostics::Compiler;

const PRELUDE: &str = "
pub use std::{future::Future, pin::Pin};
pub use attributes::{keeps_only_the_tail, transactional};
use lock_runtime::{LockError, redis_lock};

type Sold = Result<(), LockError>;

pub async fn in_transaction<T>(body: impl Future<Output = T>) -> T { body.await }
";

const LOCK: &str = r#"#[redis_lock(key = "stock", ttl = "30s")]"#;

/// Each kind of function, with `ATTRIBUTES` in place of its attributes.
const FUNCTIONS: &str = "
ATTRIBUTES
pub async fn plain() -> Sold { Ok(()) }

ATTRIBUTES
pub fn final_block() -> impl Future<Output = Sold> { async move { Ok(()) } }

ATTRIBUTES
pub fn boxed_block() -> Pin<Box<dyn Future<Output = Sold>>> { Box::pin(async move { Ok(()) }) }

#[async_trait::async_trait]
pub trait Shop {
    ATTRIBUTES
    async fn sell(&self) -> Sold { Ok(()) }
}

#[async_trait::async_trait]
impl Shop for () {
    ATTRIBUTES
    async fn sell(&self) -> Sold { Ok(()) }
}
";

/// Makes a module of each case.
fn modules(cases: impl IntoIterator<Item = String>) -> String {
    let module = |(number, case)| format!("pub mod case_{number} {{ {PRELUDE} {case} }}");
    (0..).zip(cases).map(module).collect()
}

fn assert_marked_lines_fail(cases: impl IntoIterator<Item = String>) {
    Compiler::find().assert_marked_lines_fail(&modules(cases), "on", "commits after the release");
}

fn assert_compiles(cases: impl IntoIterator<Item = String>) {
    Compiler::find().assert_compiles(&modules(cases), "on");
}

fn on_each_function(attributes: &str) -> String {
    FUNCTIONS.replace("ATTRIBUTES", &attributes.replace("LOCK", LOCK))
}

#[test]
fn transaction_attribute_below_the_lock_is_an_error() {
    let cases = [
        "LOCK \n #[transactional] // fails",
        "LOCK \n #[::attributes::transactional(read_committed)] // fails",
        "LOCK \n #[cfg_attr(on, inline, cfg_attr(on, transactional))] // fails",
        "LOCK #[keeps_only_the_tail] \n #[transactional] // fails\n #[inline]",
        "LOCK #[transactional] // fails\n #[attributes::transactional] // fails",
        "LOCK LOCK \n #[transactional] // fails",
    ];
    assert_marked_lines_fail(cases.map(on_each_function));
}

#[test]
fn no_lint_level_permits_a_transaction_attribute() {
    let cases = [
        "#[allow(deprecated)] LOCK #[transactional] // fails",
        "LOCK #[allow(unused, deprecated)] #[transactional] // fails",
        "LOCK #[cfg_attr(on, allow(deprecated))] #[transactional] // fails",
        "#[allow(warnings)] LOCK #[transactional] // fails",
    ];
    assert_marked_lines_fail(cases.map(on_each_function));
}

/// Follows the advice for an attribute whose name only looks like a transaction.
#[test]
fn attribute_that_is_imported_under_another_name_is_accepted() {
    let functions = on_each_function("LOCK #[outside_lock]");
    assert_compiles([format!(
        "use attributes::transactional as outside_lock; {functions}"
    )]);
}

#[test]
fn transaction_attribute_elsewhere_is_accepted() {
    let cases = [
        "LOCK #[cfg_attr(off, transactional)]",
        "LOCK #[doc = \"transactional\"]",
    ];
    let on_other_functions = format!(
        "{LOCK} pub async fn sell() -> Sold {{ sell_in_transaction().await }}
        #[transactional] async fn sell_in_transaction() -> Sold {{ Ok(()) }}

        {LOCK} pub async fn buy() -> Sold {{
            #[transactional] async fn nested() -> Sold {{ Ok(()) }}
            nested().await
        }}"
    );
    assert_compiles(
        cases
            .map(on_each_function)
            .into_iter()
            .chain([on_other_functions]),
    );
}

#[test]
fn only_a_name_that_suggests_a_transaction_is_an_error() {
    let below_the_lock = |name| {
        format!(
            "use attributes::boxed as {name};
            {LOCK} #[{name}] // fails
            pub async fn sell() -> Sold {{ Ok(()) }}"
        )
    };
    let suggestive = "transact DbTransactional newrelic_transaction tx with_txn atomic uow_scope";
    assert_marked_lines_fail(suggestive.split(' ').map(below_the_lock));
    assert_compiles(["with_ctx", "txt", "transform"].map(below_the_lock));
}

/// Guarantee 1: if the attributes were reordered, `transactional` would discard the lock.
#[test]
fn function_with_a_renamed_attribute_keeps_its_lock() {
    use attributes::transactional as outside_lock;

    async fn in_transaction<T>(body: impl Future<Output = T>) -> T {
        body.await
    }

    #[redis_lock(key = "stock", ttl = "30s")]
    #[outside_lock]
    async fn sell() -> Result<u8, LockError> {
        Ok(7)
    }

    assert_eq!(run(sell()).unwrap(), 7);
    assert!(run_while_held("stock", sell()).unwrap_err().is_busy());
}

/// With the opposite order, this version could deadlock with the previous release.
#[test]
fn lower_of_two_lock_attributes_locks_first() {
    #[redis_lock(key = "account:<upper>", ttl = "30s")]
    #[redis_lock(key = "account:<lower>", ttl = "30s")]
    async fn plain(upper: u8, lower: u8) -> Result<(), LockError> {
        Ok(())
    }

    #[redis_lock(key = "account:<upper>", ttl = "30s")]
    #[redis_lock(key = "account:<lower>", ttl = "30s")]
    fn final_block(upper: u8, lower: u8) -> BoxFuture<'static, Result<(), LockError>> {
        Box::pin(async move { Ok(()) })
    }

    for (upper, lower) in [(1, 2), (2, 1)] {
        let expected = [lower, upper].map(|id| format!("account:{id}"));
        assert_eq!(run_with_keys(plain(upper, lower)).1, expected);
        assert_eq!(run_with_keys(final_block(upper, lower)).1, expected);
    }
}
