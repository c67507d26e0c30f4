//! Pitfalls of lints: the attribute must neither cause a warning nor hide one.

use std::future::Future;

use lock_runtime::{LockManager, redis_lock};
use tests::calls::{run, run_for_a_while, run_with_keys, tick};

use super::Outcome;

/// async-backtrace#25: repeating the return type in the expansion must not trigger a lint.
mod pitfall_04_lints_of_the_return_type {
    use super::*;
    use std::convert::Infallible;

    #[redis_lock(key = "o:<id>", ttl = "30s", or_else = |error| Err(error.to_string()))]
    async fn f(id: u64) -> Result<impl Iterator<Item = u64>, String> {
        Ok(0..id)
    }

    #[redis_lock(key = "o:<id>", ttl = "30s", or_else = |_| ())]
    async fn unit(id: u64) {
        let _ = id;
    }

    #[allow(clippy::unused_unit, reason = "the test needs an explicit `-> ()`")]
    mod written {
        use super::*;

        #[redis_lock(key = "o:<id>", ttl = "30s", or_else = |_| ())]
        pub(super) async fn unit(id: u64) -> () {
            tick().await;
            let _ = id;
        }
    }

    type Handler = Box<dyn Fn(u8) -> u8>;

    #[redis_lock(key = "o:<id>", ttl = "30s")]
    async fn complex(id: u64) -> Outcome<Vec<Option<Result<(u8, Handler), Vec<Vec<u8>>>>>> {
        let _ = id;
        Ok(vec![None, Some(Ok((1, Box::new(|x| x))))])
    }

    #[redis_lock(key = "o:<id>", ttl = "30s")]
    async fn infallible(id: &str) -> Result<Infallible, Box<dyn std::error::Error>> {
        Err(id)?
    }

    #[redis_lock(key = "o:<id>", ttl = "30s", or_else = |error| panic!("{error}"))]
    async fn uninhabited(id: u64) -> Infallible {
        loop {
            let _ = id;
            tick().await;
        }
    }

    mod app {
        pub(super) type Infallible<T> = Result<T, std::convert::Infallible>;
    }

    /// The early return needs the output type for its coercion.
    #[redis_lock(key = "o:<id>", ttl = "30s", or_else = |error| panic!("{error}"))]
    async fn alias_with_that_name(id: u64) -> app::Infallible<Box<dyn std::fmt::Debug + Send>> {
        if id == 0 {
            return Ok(Box::new("none"));
        }
        Ok(Box::new(id))
    }

    #[redis_lock(key = "o:<id>", ttl = "30s", or_else = |_| unreachable!())]
    async fn generic<T: Clone>(id: u64, value: &T) -> T {
        let _ = id;
        value.clone()
    }

    #[redis_lock(key = "o:<id>", ttl = "30s", returns_future, or_else = |_| std::future::ready(0))]
    async fn future(id: u64) -> impl Future<Output = u64> {
        std::future::ready(id)
    }

    #[test]
    fn return_type_triggers_no_lint() {
        assert_eq!(run(f(1)).map(Iterator::count), Ok(1));
        run(unit(1));
        run(written::unit(1));
        assert_eq!(run(complex(1)).unwrap().len(), 2);
        assert_eq!(run(infallible("x")).unwrap_err().to_string(), "x");
        run_for_a_while(uninhabited(1));
        assert!(run(alias_with_that_name(1)).is_ok());
        assert_eq!(run(generic(1, &2)), 2);
        assert_eq!(run(async { future(1).await.await }), 1);
    }
}

/// tracing#1366, fn-error-context#3: the user's code still gets its warnings. A missing warning
/// fails the build, because its `#[expect]` is unfulfilled.
mod pitfall_13_dead_code {
    use super::*;

    #[expect(dead_code, reason = "the function is never called")]
    mod unused {
        use super::*;

        #[redis_lock(key = "o:<id>", ttl = "30s", or_else = |_| 0)]
        async fn f(id: u64) -> u64 {
            id
        }
    }

    #[redis_lock(key = "o:7", ttl = "30s", or_else = |_| 0)]
    #[expect(unused_variables, reason = "the parameter is unused")]
    async fn parameter(id: u64) -> u64 {
        1
    }

    #[redis_lock(key = "o:7", ttl = "30s", or_else = |_| 0)]
    #[expect(unused_variables, unused_mut, reason = "the parameter is unused")]
    async fn mutable_parameter(mut id: u64) -> u64 {
        1
    }

    /// A parameter that only the key template refers to counts as used, even if it follows a `mut`
    /// parameter.
    #[redis_lock(key = "o:<id>:<part>", ttl = "30s", or_else = |_| 0)]
    #[deny(unused_variables)]
    async fn named_by_the_key_alone(mut lines: Vec<u64>, id: u64, (part, _): (u64, u64)) -> usize {
        lines.dedup();
        lines.len()
    }

    #[redis_lock(key = "o:7", ttl = "30s", or_else = |_| 0)]
    #[expect(unused_mut, reason = "the parameter is never mutated")]
    async fn not_changed(mut id: u64) -> u64 {
        id
    }

    #[redis_lock(key = "o:7", ttl = "30s", or_else = |_| 0)]
    #[expect(unused_mut, reason = "the parameter is never mutated")]
    async fn not_changed_in_a_pattern((mut id, _): (u64, u64)) -> u64 {
        id
    }

    #[redis_lock(key = "o:7", ttl = "30s", or_else = |_| 0)]
    #[expect(unused_variables, reason = "`b` is unused")]
    async fn part_of_a_pattern((a, b): (u64, u64)) -> u64 {
        a
    }

    #[redis_lock(key = "o:7", ttl = "30s", or_else = |_| 0)]
    #[expect(unused_assignments, reason = "the argument is overwritten")]
    async fn overwritten(mut a: u64) -> u64 {
        a = 1;
        a
    }

    #[redis_lock(key = "o:7", ttl = "30s", or_else = |_| 0)]
    #[expect(unreachable_code, reason = "the tail expression is unreachable")]
    async fn unreachable(a: u64) -> u64 {
        return a;
        1
    }

    #[redis_lock(key = "o:7", ttl = "30s", or_else = |_| 0)]
    #[expect(unused_must_use, reason = "the future is not awaited")]
    async fn must_use(a: u64) -> u64 {
        tick();
        a
    }

    #[redis_lock(key = "o:7", ttl = "30s", lease = lock, or_else = |_| 0)]
    #[expect(unused_variables, reason = "the lease is unused")]
    async fn guard(a: u64) -> u64 {
        a
    }

    #[redis_lock(key = "o:7", ttl = "30s", or_else = |_| 0)]
    #[expect(clippy::needless_return, reason = "`return` is the last statement")]
    async fn needless_return(a: u64) -> u64 {
        return a;
    }

    #[redis_lock(key = "o:7", ttl = "30s", or_else = |_| 0)]
    #[expect(clippy::let_and_return, reason = "the binding is returned immediately")]
    async fn let_and_return(a: u64) -> u64 {
        let b = a + 1;
        b
    }

    #[test]
    fn functions_with_expect_attributes_run() {
        assert_eq!(
            run(parameter(5)) + run(mutable_parameter(5)) + run(overwritten(5)),
            3
        );
        assert_eq!(
            run(not_changed(5)) + run(not_changed_in_a_pattern((5, 6))),
            10
        );
        assert_eq!(run(named_by_the_key_alone(vec![5, 5], 5, (5, 6))), 1);
        assert_eq!(
            run(part_of_a_pattern((5, 6))) + run(unreachable(5)) + run(must_use(5)),
            15
        );
        assert_eq!(
            run(guard(5)) + run(needless_return(5)) + run(let_and_return(5)),
            16
        );
    }
}

/// tracing#1613, tracing#2876, tracing#3485, clippy#12281: generated code triggers no style lint.
/// Every function in this folder checks that, because `mod.rs` denies warnings. This module adds
/// single-expression bodies and combinations of all options.
mod pitfall_14_style_lints {
    use super::*;

    #[redis_lock(key = "o:<id>", ttl = "30s", or_else = |_| 0)]
    async fn one_match(id: u64) -> u64 {
        match id {
            0 => 1,
            other => other,
        }
    }

    #[redis_lock(key = "o:<id>", ttl = "30s", or_else = |_| 0)]
    async fn one_if(id: u64) -> u64 {
        if id == 0 { 1 } else { 2 }
    }

    #[redis_lock(key = "outer:<id>", ttl = "30s", or_else = |_| 0)]
    async fn one_await(id: u64) -> u64 {
        one_if(id).await
    }

    #[redis_lock(key = "o:<id>", ttl = "30s")]
    async fn one_try(id: u64) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        let _ = id;
        Ok(())
    }

    #[redis_lock(key = "o:<_id>", ttl = "30s", or_else = |_| ())]
    async fn empty(_id: u64) {}

    #[redis_lock(key = "o:<_id>", ttl = "30s", or_else = |_| 0)]
    async fn one_async_block(_id: u64) -> u8 {
        async { 1 }.await
    }

    #[redis_lock(
        key = "o:<id>/<self_.0>/<name.len()>",
        ttl = "30s",
        wait = "1s",
        renew,
        max_hold = "10m",
        on_lost = cancel,
        hold_at_least = "10ms",
        release = background,
        fenced,
        tag = name,
        manager = locks,
        lease = lock,
        or_else = |_| 0
    )]
    async fn everything(locks: &LockManager, id: u64, self_: (u8,), name: &str) -> usize {
        tick().await;
        lock.key().len()
    }

    #[redis_lock(
        key = "o:<id>",
        for id in ids,
        ttl = "30s",
        hold_after_ok = "1s",
        or_else = Err
    )]
    async fn everything_else(ids: &[u8]) -> Outcome<usize> {
        tick().await;
        Ok(ids.len())
    }

    #[redis_lock(key = "o", ttl = "30s", permits = 3)]
    async fn with_permits() -> Outcome<()> {
        tick().await;
        Ok(())
    }

    #[redis_lock(key = "o", ttl = "30s", or_else = |_| 0)]
    async fn no_placeholder() -> usize {
        1
    }

    #[test]
    fn expansion_triggers_no_style_lint() {
        assert_eq!(run(one_match(0)), 1);
        assert_eq!(
            run_with_keys(one_await(0)),
            (1, vec!["outer:0".to_owned(), "o:0".to_owned()])
        );
        assert!(run(one_try(0)).is_ok());
        run(empty(0));
        assert_eq!(run(one_async_block(0)), 1);
        assert_eq!(run(no_placeholder()), 1);
        let locks = LockManager::builder().prefix("").build_in_memory();
        assert_eq!(run(everything(&locks, 1, (2,), "abc")), 7);
        assert_eq!(run(everything_else(&[1, 2])).unwrap(), 2);
        run(with_permits()).unwrap();
    }
}

/// async-trait#147, async-trait#129, async-trait#21, tokio#6869, tokio#7650: generated code
/// triggers none of the opt-in Clippy lints that this module enables.
mod pitfall_15_restriction_lints {
    #![deny(
        clippy::absolute_paths,
        clippy::arithmetic_side_effects,
        clippy::expect_used,
        clippy::let_underscore_must_use,
        clippy::let_underscore_untyped,
        clippy::min_ident_chars,
        clippy::missing_trait_methods,
        clippy::nursery,
        clippy::pattern_type_mismatch,
        clippy::question_mark_used,
        clippy::semicolon_outside_block,
        clippy::shadow_reuse,
        clippy::shadow_same,
        clippy::shadow_unrelated,
        clippy::std_instead_of_core,
        clippy::unwrap_in_result,
        clippy::unwrap_used,
        clippy::used_underscore_binding
    )]
    use super::*;

    #[redis_lock(key = "o:<identity>", ttl = "30s")]
    async fn checked(identity: u64, mut text: String, _unused: &str) -> Outcome<String> {
        tick().await;
        text.push('x');
        Ok(text.repeat(usize::try_from(identity).unwrap_or(0)))
    }

    #[redis_lock(key = "o:<identity>", ttl = "30s", lease = lock, tag = identity, or_else = |_error| 0)]
    async fn with_guard(identity: u64, mut text: String) -> usize {
        text.push_str(lock.key());
        text.len()
    }

    #[redis_lock(key = "o:<_identity>", ttl = "30s", or_else = |_error| ())]
    async fn unit(_identity: u64) {
        tick().await;
    }

    #[test]
    fn expansion_triggers_no_restriction_lint() {
        assert_eq!(
            run(checked(2, String::new(), "")).ok().as_deref(),
            Some("xx")
        );
        assert_eq!(run(with_guard(2, String::new())), 3);
        run(unit(2));
    }
}

/// A function that returns explicitly does not trigger `implicit_return` through generated code.
mod explicit_returns {
    #![deny(clippy::implicit_return)]
    #![allow(clippy::needless_return, reason = "it contradicts `implicit_return`")]
    use super::*;

    #[redis_lock(key = "o:<id>", ttl = "30s")]
    async fn plain(id: u64) -> Outcome<u64> {
        return Ok(id);
    }

    #[redis_lock(key = "o:<id:04>", for id in [1, 2], ttl = "30s", if = locks, hold_after_ok = "1s")]
    async fn retained(locks: bool) -> Outcome<bool> {
        return Ok(locks);
    }

    #[redis_lock(key = "o:<id>", ttl = "30s", on_cancel = finish, or_else = lock_runtime::skip)]
    async fn finished(id: u64) -> Result<u64, lock_runtime::LockError> {
        return Ok(id);
    }

    #[redis_lock(key = "o:<id>", ttl = "30s", on_lost = cancel, or_else = |_error| return 0)]
    async fn cancellable(id: u64) -> u64 {
        return id;
    }

    #[test]
    fn expansion_has_no_implicit_return() {
        assert_eq!(run(plain(1)).ok(), Some(1));
        assert_eq!(run(retained(true)).ok(), Some(true));
        assert_eq!(run(finished(2)).ok(), Some(2));
        assert_eq!(run(cancellable(3)), 3);
    }
}

/// tracing#2090: the expansion adds no braces around a body that would trigger the `unused_braces`
/// lint.
mod pitfall_16_unused_braces {
    use super::*;

    #[redis_lock(key = "o:<id>", ttl = "30s", or_else = |_| None)]
    async fn f(id: u64) -> Option<u8> {
        let _ = id;
        None
    }

    #[rustfmt::skip]
    #[redis_lock(key = "o:<_id>", ttl = "30s", or_else = |_| None)]
    async fn one_line(_id: u64) -> Option<u8> { None }

    #[test]
    fn expansion_adds_no_redundant_braces() {
        assert_eq!(run(f(1)), None);
        assert_eq!(run(one_line(1)), None);
    }
}
