//! A `#[cfg]` that can remove a function's final async block removes its lock too, so it is a compile
//! error in every configuration (guarantee 1).

use futures_util::future::BoxFuture;
use lock_runtime::{LockError, redis_lock};
use tests::calls::{run, run_while_held};

use super::diagnostics::Compiler;

const PRELUDE: &str = "
use std::{future::{Future, ready}, pin::Pin};
use lock_runtime::{LockError, redis_lock};

type Call = Pin<Box<dyn Future<Output = Result<u8, LockError>>>>;
";

const REJECTED: &str = r#"
#[redis_lock(key = "order", ttl = "30s")]
pub fn plain() -> Call {
    #[cfg(a)]
    { Box::pin(ready(Ok(0))) }
    #[cfg(not(a))] // fails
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
    #[cfg(not(a))] // fails
    #[allow(unused)]
    ::std::boxed::Box::pin(async move { Ok(id) })
}

#[redis_lock(key = "order", ttl = "30s")]
pub fn in_cfg_attr() -> Call {
    #[cfg(a)]
    { Box::pin(ready(Ok(0))) }
    #[cfg_attr(a, allow(unused), cfg_attr(all(), cfg(any())))] // fails
    Box::pin(async move { Ok(1) })
}

macro_rules! generate {
    ($attribute:meta) => {
        #[redis_lock(key = "order", ttl = "30s")]
        pub fn generated() -> Call {
            #[cfg(a)]
            { Box::pin(ready(Ok(0))) }
            #[$attribute] // fails
            Box::pin(async move { Ok(1) })
        }
    };
}
generate!(cfg(not(a)));

#[redis_lock(key = "order", ttl = "30s")]
pub fn without_a_box() -> impl Future<Output = Result<u8, LockError>> {
    #[cfg(a)]
    { ready(Ok(0)) }
    #[cfg(not(a))] // fails
    async move { Ok(1) }
}
"#;

const ACCEPTED: &str = r#"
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
pub fn inside_the_block() -> Call {
    Box::pin(async move {
        #[cfg(a)]
        { ready(Ok(0)).await }
        #[cfg(not(a))]
        { ready(Ok(1)).await }
    })
}

#[cfg(a)]
#[redis_lock(key = "order", ttl = "30s")]
pub fn on_two_functions() -> Call {
    Box::pin(async move { Ok(0) })
}

#[redis_lock(key = "order", ttl = "30s")]
#[cfg(not(a))]
pub fn on_two_functions() -> Call {
    Box::pin(async move { Ok(1) })
}
"#;

#[test]
fn cfg_on_the_final_block_is_an_error() {
    let source = format!("{PRELUDE}{REJECTED}");
    for cfg in ["a", "b"] {
        Compiler::find().assert_marked_lines_fail(&source, cfg, "without the lock");
    }
}

#[test]
fn cfg_elsewhere_is_accepted() {
    for cfg in ["a", "b"] {
        Compiler::find().assert_compiles(&format!("{PRELUDE}{ACCEPTED}"), cfg);
    }
}

#[test]
fn code_with_a_cfg_inside_the_block_runs_under_the_lock() {
    #[redis_lock(key = "order", ttl = "30s")]
    fn pay() -> BoxFuture<'static, Result<u8, LockError>> {
        Box::pin(async move {
            #[cfg(test)]
            {
                Ok(7)
            }
            #[cfg(not(test))]
            {
                Ok(0)
            }
        })
    }

    assert_eq!(run(pay()).unwrap(), 7);
    assert!(run_while_held("order", pay()).unwrap_err().is_busy());
}
