//! Pitfalls of a function's visibility and its other attributes, including `cfg`.

use lock_runtime::{LockError, LockManager, redis_lock};
use tests::calls::{run, tick};

/// tracing#2294: inner attributes (`#![...]`) at the start of a body still apply.
mod pitfall_10_inner_attributes {
    use super::*;

    #[redis_lock(key = "o:<id>", ttl = "30s", or_else = |_| 0)]
    async fn f(id: u64) -> u64 {
        #![allow(unused_mut)]
        #![allow(clippy::let_and_return)]
        let mut x = id;
        x
    }

    #[test]
    fn inner_attributes_are_preserved() {
        assert_eq!(run(f(3)), 3);
    }
}

/// tracing#3320: the expansion must not refer to a parameter that `#[cfg]` removes.
#[allow(
    clippy::non_minimal_cfg,
    reason = "the shortest always-false and always-true predicates"
)]
mod pitfall_11_cfg_on_parameters {
    use super::*;

    #[redis_lock(key = "o:<id>", ttl = "30s", or_else = |_| 0)]
    async fn f(id: u64, #[cfg(any())] g: u8) -> u64 {
        id
    }

    #[redis_lock(key = "o:<id>", ttl = "30s", or_else = |_| 0)]
    async fn used(
        id: u64,
        #[cfg(any())] g: u8,
        #[cfg(any())] mut h: Vec<u8>,
        #[cfg(all())] mut i: u64,
    ) -> u64 {
        #[cfg(any())]
        let _ = (g, h.push(1));
        i += 1;
        id + i
    }

    #[redis_lock(key = "o:<id>", ttl = "30s", or_else = |_| 0)]
    async fn patterns(id: u64, #[cfg(any())] _g: u8, #[cfg(any())] (a, mut b): (u8, u8)) -> u64 {
        id
    }

    #[test]
    fn expansion_does_not_refer_to_parameters_removed_by_cfg() {
        assert_eq!(run(f(3)), 3);
        assert_eq!(run(used(3, 4)), 8);
        assert_eq!(run(patterns(3)), 3);
    }
}

/// async-trait#288, no-panic#75: generic parameters keep their `#[cfg]` attributes.
#[allow(
    clippy::non_minimal_cfg,
    reason = "the shortest always-false and always-true predicates"
)]
mod pitfall_12_cfg_on_generics {
    use super::*;

    #[redis_lock(key = "o:<id>", ttl = "30s", or_else = |_| 0)]
    async fn f<#[cfg(any())] T>(id: u64) -> u64 {
        id
    }

    #[redis_lock(key = "o:<id>", ttl = "30s", or_else = |_| 0)]
    async fn both<#[cfg(any())] T, #[cfg(all())] U>(id: u64) -> u64
    where
        U: Default + Into<u64>,
    {
        id + U::default().into()
    }

    #[test]
    fn cfg_removes_generic_parameters() {
        assert_eq!(run(f(3)), 3);
        assert_eq!(run(both::<u8>(3)), 3);
    }
}

/// `serial_test#17`, `serial_test#81`, actix-web#1549, actix-web#2714: attributes, documentation,
/// visibility and the return type are preserved.
mod pitfall_34_attributes_and_visibility {
    use super::*;

    #[must_use]
    /** d */
    #[redis_lock(key = "o:<id>", ttl = "30s", or_else = |_| 0)]
    #[inline]
    #[allow(clippy::cast_possible_truncation, reason = "an attribute below")]
    pub(crate) async fn f(
        #[allow(unused_mut, reason = "an attribute on a parameter")] mut id: u64,
    ) -> u8 {
        id as u8
    }

    #[redis_lock(key = "o:<id>", ttl = "30s", or_else = |_| 0)]
    async fn of_parameters(
        id: u64,
        #[expect(unused_mut, reason = "the parameter is never mutated")] mut one: u64,
        #[expect(unused_variables, reason = "the parameter is unused")] two: u64,
        #[allow(unused_mut, unused_variables, reason = "the parameter is unused")] mut three: u64,
        #[allow(unused_mut, unused_variables, reason = "the bindings are unused")] (mut four, five): (
            u64,
            u64,
        ),
        #[expect(unused_assignments, reason = "it is overwritten")] mut six: u64,
    ) -> u64 {
        six = 1;
        id + one + six
    }

    pub(crate) mod inner {
        use super::*;

        #[redis_lock(key = "o:<id>", ttl = "30s", or_else = |_| 0)]
        #[must_use]
        pub(in super::super) async fn f(id: u64) -> u64
        where
            for<'a> &'a str: Sized,
        {
            id
        }
    }

    /// Both calls are awaited, because an unused future warns even without `#[must_use]`.
    async fn unused() {
        #[expect(unused_must_use, reason = "`#[must_use]` is above the lock")]
        f(1).await;
        #[expect(unused_must_use, reason = "`#[must_use]` is below the lock")]
        inner::f(1).await;
    }

    #[test]
    fn attributes_and_visibility_are_preserved() {
        assert_eq!(run(f(1)), 1);
        assert_eq!(run(inner::f(3)), 3);
        assert_eq!(run(of_parameters(1, 2, 3, 4, (5, 6), 7)), 4);
        run(unused());
    }
}

/// test-case#152, rstest#346, `serial_test#155`: an attribute that turns an async function into a
/// synchronous one, such as `#[tokio::test]`, works when it is written below `#[redis_lock]`.
mod pitfall_35_attribute_order {
    use super::*;

    #[redis_lock(key = "test", ttl = "30s", manager = LockManager::in_memory())]
    #[tokio::test]
    async fn tokio_test_can_return_result() -> Result<(), Box<dyn std::error::Error>> {
        tick().await;
        Ok(())
    }

    #[redis_lock(key = "test", ttl = "30s", manager = LockManager::in_memory(), or_else = |error| panic!("{error}"))]
    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn tokio_test_can_return_unit() {
        tick().await;
    }

    /// `#[tokio::test]` moves the body into an async block without a type annotation, and `collect`
    /// must still infer its type.
    #[redis_lock(key = "test", ttl = "30s", manager = LockManager::in_memory())]
    #[tokio::test]
    async fn tokio_test_infers_result_from_return_type() -> Result<(), LockError> {
        tick().await;
        std::iter::once(Ok(())).collect()
    }
}
