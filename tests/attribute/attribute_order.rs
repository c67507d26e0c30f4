//! The attributes below `#[redis_lock]` run outside the lock, so the compiler warns about one that
//! would commit a transaction after the release.

use attributes::transactional;
use futures_util::future::BoxFuture;
use lock_runtime::{LockError, redis_lock};
use tests::calls::{run, run_while_held, run_with_keys};

use super::diagnostics::Compiler;

const PRELUDE: &str = "
use std::{future::Future, pin::Pin};
use attributes::{keeps_only_the_tail, transactional};
use lock_runtime::{LockError, redis_lock};

type Sold = Result<(), LockError>;

async fn in_transaction<T>(body: impl Future<Output = T>) -> T { body.await }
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

/// Compiles each case as a module.
fn assert_marked_lines_warn(cases: impl IntoIterator<Item = String>) {
    let module = |(number, case)| format!("pub mod case_{number} {{ {PRELUDE} {case} }}");
    let source = (0..).zip(cases).map(module).collect::<String>();
    let macros = ["async_trait", "attributes"];
    Compiler::find().assert_marked_lines_warn(&source, "on", &macros, "commits after the release");
}

fn on_each_function(attributes: &str) -> String {
    FUNCTIONS.replace("ATTRIBUTES", &attributes.replace("LOCK", LOCK))
}

#[test]
fn transaction_attribute_below_the_lock_causes_a_warning() {
    let cases = [
        "LOCK \n #[transactional] // warns",
        "LOCK \n #[::attributes::transactional(read_committed)] // warns",
        "LOCK \n #[cfg_attr(on, inline, cfg_attr(on, transactional))] // warns",
        "LOCK \n #[cfg_attr(off, transactional)]",
        "LOCK #[keeps_only_the_tail] \n #[transactional] // warns\n #[inline]",
        "LOCK #[transactional] // warns\n #[attributes::transactional] // warns",
        "LOCK #[doc = \"transactional\"]",
    ];
    assert_marked_lines_warn(cases.map(on_each_function));
}

#[test]
fn allow_deprecated_silences_the_warning_although_the_other_macro_discards_it() {
    let cases = [
        "#[allow(deprecated)] LOCK #[transactional]",
        "LOCK #[allow(unused, deprecated, reason = \"it only reads\")] #[transactional]",
        "LOCK #[transactional] #[cfg_attr(on, allow(deprecated))]",
        "LOCK #[cfg_attr(off, allow(deprecated))] #[transactional] // warns",
        "LOCK #[allow(unused, reason = \"deprecated\")] #[transactional] // warns",
        "LOCK #[warn(deprecated)] #[transactional] // warns",
    ];
    assert_marked_lines_warn(cases.map(on_each_function));
}

#[test]
fn only_a_name_that_suggests_a_transaction_causes_a_warning() {
    let suggestive = "transact DbTransactional newrelic_transaction tx with_txn atomic uow_scope";
    let suggestive = suggestive.split(' ').map(|name| (name, "// warns"));
    let others = ["with_ctx", "txt", "transform"].map(|name| (name, ""));
    assert_marked_lines_warn(suggestive.chain(others).map(|(name, marker)| {
        format!(
            "use attributes::boxed as {name};
            {LOCK} #[{name}] {marker}
            pub async fn sell() -> Sold {{ Ok(()) }}"
        )
    }));
}

/// Guarantee 1: if the attributes were reordered, `transactional` would discard the lock.
#[test]
fn function_with_the_warning_keeps_its_lock() {
    async fn in_transaction<T>(body: impl Future<Output = T>) -> T {
        body.await
    }

    #[expect(deprecated, reason = "the transaction must warn")]
    let sell = {
        #[redis_lock(key = "stock", ttl = "30s")]
        #[transactional]
        async fn sell() -> Result<u8, LockError> {
            Ok(7)
        }
        sell
    };

    assert_eq!(run(sell()).unwrap(), 7);
    assert!(run_while_held("stock", sell()).unwrap_err().is_busy());
}

/// With the opposite order, this version could deadlock with an earlier one.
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
