//! A `#[cfg]` that can remove a function's final async block removes its lock too, so the compiler
//! warns about it in every configuration (guarantee 1).

use futures_util::future::BoxFuture;
use lock_runtime::{LockError, redis_lock};
use tests::calls::{run, run_while_held};

use super::diagnostics::Compiler;

const SOURCE: &str = r#"
use std::{future::{Future, ready}, pin::Pin};
use lock_runtime::{LockError, redis_lock};

type Call = Pin<Box<dyn Future<Output = Result<u8, LockError>>>>;

#[redis_lock(key = "order", ttl = "30s")]
pub fn plain() -> Call {
    #[cfg(a)]
    { Box::pin(ready(Ok(0))) }
    #[cfg(not(a))] // warns
    Box::pin(async move { Ok(1) })
}

#[redis_lock(key = "order", ttl = "30s")]
pub fn among_other_attributes() -> Call {
    #![allow(unused_mut)]
    //! An inner comment.
    let mut id = 1;
    #[cfg(a)]
    { Box::pin(ready(Ok(id))) }
    #[allow(unused)]
    #[cfg(not(a))] // warns
    #[allow(unused)]
    ::std::boxed::Box::pin(async move { Ok(id) })
}

#[redis_lock(key = "order", ttl = "30s")]
pub fn in_cfg_attr() -> Call {
    #[cfg(a)]
    { Box::pin(ready(Ok(0))) }
    #[cfg_attr(a, allow(unused), cfg_attr(all(), cfg(any())))] // warns
    Box::pin(async move { Ok(1) })
}

macro_rules! generate {
    ($attribute:meta) => {
        #[redis_lock(key = "order", ttl = "30s")]
        pub fn generated() -> Call {
            #[cfg(a)]
            { Box::pin(ready(Ok(0))) }
            #[$attribute] // warns
            Box::pin(async move { Ok(1) })
        }
    };
}
generate!(cfg(not(a)));

#[redis_lock(key = "order", ttl = "30s")]
pub fn on_a_statement() -> Call {
    #[cfg(a)]
    let _id = 1;
    Box::pin(async move { Ok(1) })
}

#[redis_lock(key = "order", ttl = "30s")]
pub fn on_an_earlier_block() -> Call {
    #[cfg(a)]
    { println!(); }
    #[cfg_attr(a, allow(unused))]
    Box::pin(async move { Ok(1) })
}

#[redis_lock(key = "order", ttl = "30s")]
pub fn on_the_function() -> Call {
    #![cfg(a)]
    Box::pin(async move { Ok(1) })
}

#[redis_lock(key = "order", ttl = "30s")]
pub fn as_advised() -> Call {
    Box::pin(async move {
        #[cfg(a)]
        { ready(Ok(0)).await }
        #[cfg(not(a))]
        { Ok(1) }
    })
}
"#;

#[test]
fn only_a_cfg_on_the_final_block_causes_a_warning() {
    for cfg in ["a", "b"] {
        Compiler::find().assert_marked_lines_warn(SOURCE, cfg, &[], "runs without the lock");
    }
}

/// Clippy also checks here that the warning causes no lint for the leading item.
#[test]
fn block_that_the_cfg_keeps_runs_under_the_lock() {
    #[redis_lock(key = "order", ttl = "30s")]
    fn pay() -> BoxFuture<'static, Result<u8, LockError>> {
        #![expect(deprecated, reason = "the `cfg` must warn")]
        const PRICE: u8 = 7;
        #[cfg(test)]
        Box::pin(async move { Ok(PRICE) })
    }

    assert_eq!(run(pay()).unwrap(), 7);
    assert!(run_while_held("order", pay()).unwrap_err().is_busy());
}
