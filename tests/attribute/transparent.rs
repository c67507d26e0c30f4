//! The attribute preserves the measurable properties of a future: its size, how deeply calls can
//! nest, and its auto traits (guarantee 6). `diagnostics.rs` covers compiler messages, and
//! `drops.rs` covers drop order.
//!
//! The test relies on this crate having the default recursion limit.
#![cfg_attr(snapshot_compiler, deny(warnings, rust_2018_idioms))]

use std::cell::Cell;
use std::mem::size_of_val;
use std::rc::Rc;

use lock_runtime::{LockError, redis_lock};
use tests::calls::{is_send, run, run_while_held, run_with_keys, tick};

type Outcome<T> = Result<T, LockError>;

/// Defines a chain of functions that each acquire a different lock.
macro_rules! nest {
    ($($key:literal $name:ident calls $next:ident;)*) => {
        $(
            #[redis_lock(key = $key, ttl = "30s")]
            async fn $name(id: u64) -> Outcome<u64> {
                $next(id).await
            }
        )*
    };
}

/// The functions are numbered from the innermost one, so calling `level_8` nests eight locks.
#[redis_lock(key = "1:<id>", ttl = "30s")]
async fn level_1(id: u64) -> Outcome<u64> {
    tokio::task::yield_now().await;
    Ok(id)
}

nest! {
    "2:<id>" level_2 calls level_1;
    "3:<id>" level_3 calls level_2;
    "4:<id>" level_4 calls level_3;
    "5:<id>" level_5 calls level_4;
    "6:<id>" level_6 calls level_5;
    "7:<id>" level_7 calls level_6;
    "8:<id>" level_8 calls level_7;
    "9:<id>" level_9 calls level_8;
    "10:<id>" level_10 calls level_9;
    "11:<id>" level_11 calls level_10;
    "12:<id>" level_12 calls level_11;
    "13:<id>" level_13 calls level_12;
    "14:<id>" level_14 calls level_13;
    "15:<id>" level_15 calls level_14;
    "16:<id>" level_16 calls level_15;
    "17:<id>" level_17 calls level_16;
    "18:<id>" level_18 calls level_17;
    "19:<id>" level_19 calls level_18;
    "20:<id>" level_20 calls level_19;
}

#[allow(
    clippy::large_types_passed_by_value,
    reason = "the test needs large arguments"
)]
mod future_size {
    use super::*;

    async fn plain(id: u64) -> Outcome<u8> {
        let big = [1u8; 1024];
        tick().await;
        Ok(big[usize::from(id == 1)])
    }

    #[redis_lock(key = "o:<id>", ttl = "30s")]
    async fn locked(id: u64) -> Outcome<u8> {
        let big = [1u8; 1024];
        tick().await;
        Ok(big[usize::from(id == 1)])
    }

    #[redis_lock(key = "o:<id>", ttl = "30s", wait = "5s", renew, on_lost = cancel, lease = lock, tag = id)]
    async fn with_options(id: u64) -> Outcome<u8> {
        let big = [1u8; 1024];
        lock.extend(lock.remaining()).await?;
        Ok(big[usize::from(id == 1)])
    }

    #[test]
    fn future_stores_a_large_local_variable_only_once() {
        let (plain, locked) = (size_of_val(&plain(1)), size_of_val(&locked(1)));
        println!(
            "1 KiB local: {plain} B, locked {locked} B, with options {} B",
            size_of_val(&with_options(1))
        );
        assert!(locked <= 1250, "{locked} B");
        assert!(
            locked - plain <= 160,
            "{plain} B without the attribute, {locked} B with it"
        );
        assert_eq!(
            run(super::future_size::locked(1)).unwrap() + run(with_options(1)).unwrap(),
            2
        );
    }

    #[redis_lock(key = "o", ttl = "30s")]
    async fn large_arguments(a: [u8; 1024], b: [u8; 1024]) -> Outcome<u8> {
        tick().await;
        Ok(a[0] + b[0])
    }

    async fn large_arguments_plain(a: [u8; 1024], b: [u8; 1024]) -> Outcome<u8> {
        tick().await;
        Ok(a[0] + b[0])
    }

    /// An `async fn` stores its arguments twice, as passed and inside its body. The attribute does
    /// not add a third copy.
    #[test]
    fn large_arguments_are_not_duplicated() {
        let (plain, locked) = (
            size_of_val(&large_arguments_plain([1; 1024], [1; 1024])),
            size_of_val(&large_arguments([1; 1024], [1; 1024])),
        );
        println!("2 KiB of arguments: {plain} B, locked {locked} B");
        assert!(
            locked - plain <= 160,
            "{plain} B without the attribute, {locked} B with it"
        );
        assert_eq!(run(large_arguments([1; 1024], [1; 1024])).unwrap(), 2);
    }

    #[test]
    fn each_nested_call_adds_a_bounded_amount_to_the_future_size() {
        let (one, eight) = (size_of_val(&level_1(1)), size_of_val(&level_8(1)));
        println!("one call: {one} B, eight deep: {eight} B");
        assert!(eight <= 1000, "{eight} B");
        assert!(
            eight - one <= 7 * 120,
            "{} B for each level",
            (eight - one) / 7
        );
    }
}

mod nesting_depth {
    use super::*;

    /// Checking `Send` uses 6 steps per level of the compiler's default recursion limit of 128.
    #[test]
    fn twenty_nested_calls_are_send() {
        let (id, keys) = run_with_keys(is_send(level_20(7)));
        assert_eq!((id.unwrap(), keys.len()), (7, 20));
    }
}

mod send {
    use super::*;

    /// This function needs `release = background` for its future to be `Send`. Otherwise the future
    /// would hold the non-`Send` output while it awaits the release: see `output_is_not_send.rs` in
    /// `wrong_bodies/`.
    #[redis_lock(key = "o:<id>", ttl = "30s", release = background, or_else = |error| Err(error.into()))]
    async fn output_is_not_send(id: u64) -> Result<u64, Box<dyn std::error::Error>> {
        tick().await;
        Ok(id)
    }

    #[redis_lock(key = "o:<id>", ttl = "30s", release = background, or_else = |_| Rc::new(0))]
    async fn output_is_an_rc(id: u64) -> Rc<u64> {
        tick().await;
        Rc::new(id)
    }

    #[redis_lock(key = "o:<id>", ttl = "30s")]
    async fn output_is_send(id: u64) -> Result<u64, Box<dyn std::error::Error + Send + Sync>> {
        tick().await;
        Ok(id)
    }

    /// The future must be `Send` although no parameter is `Sync`, so the expansion must not hold a
    /// reference to a parameter across an await.
    #[redis_lock(key = "o:<a.get()>", ttl = "30s", tag = b.get(), lease = lock, or_else = move |_| Cell::new(c.get()))]
    async fn nothing_is_sync(a: Cell<u8>, mut b: Cell<u8>, c: Cell<u8>) -> Cell<u8> {
        tick().await;
        b = Cell::new(b.get() + a.get());
        assert!(!lock.is_lost());
        tick().await;
        b
    }

    #[redis_lock(key = "o:<id>", ttl = "30s")]
    async fn generic<T: Clone>(id: u64, value: T) -> Outcome<T> {
        tick().await;
        let _ = id;
        Ok(value.clone())
    }

    #[test]
    fn send_future_stays_send() {
        assert_eq!(run(is_send(output_is_not_send(3))).unwrap(), 3);
        assert!(
            run_while_held("o:3", output_is_not_send(3))
                .unwrap_err()
                .is::<LockError>()
        );
        assert_eq!(*run(is_send(output_is_an_rc(3))), 3);
        assert_eq!(run(is_send(output_is_send(3))).unwrap(), 3);
        let call = || is_send(nothing_is_sync(Cell::new(1), Cell::new(2), Cell::new(3)));
        assert_eq!(
            (run(call()).get(), run_while_held("o:1", call()).get()),
            (3, 3)
        );
        assert_eq!(run(is_send(generic(1, 2))).unwrap(), 2);
    }

    #[redis_lock(key = "o:<id>", ttl = "30s")]
    async fn holds_an_rc(id: u64, rc: Rc<u64>) -> Outcome<u64> {
        let local = Rc::clone(&rc);
        tick().await;
        Ok(*local + *rc + id)
    }

    #[test]
    fn send_is_not_required() {
        assert_eq!(run(holds_an_rc(1, Rc::new(2))).unwrap(), 5);
        assert_eq!(*run(generic(1, Rc::new(2))).unwrap(), 2);
    }
}

mod sync {
    use super::*;
    use std::fmt::Display;
    use std::sync::OnceLock;

    use lock_runtime::LockManager;

    fn is_send_and_sync<T: Send + Sync>(value: T) -> T {
        value
    }

    fn locks() -> &'static LockManager {
        static LOCKS: OnceLock<LockManager> = OnceLock::new();
        LOCKS.get_or_init(|| LockManager::builder().prefix("").build_in_memory())
    }

    /// Defines the same function once for each set of attribute options.
    macro_rules! with {
        ($id:ident: $($name:ident($($option:tt)*);)*) => {
            $(
                #[redis_lock(key = "o:<id>", ttl = "30s" $($option)*)]
                async fn $name($id: u64) -> Outcome<u64> {
                    tick().await;
                    Ok($id)
                }
            )*

            fn with_each_option() -> Vec<Outcome<u64>> {
                vec![$(run(is_send_and_sync($name(7)))),*]
            }
        };
    }

    with! { id:
        no_option();
        wait(, wait = "5s");
        renew(, renew, max_hold = "10m");
        cancel(, on_lost = cancel);
        background(, release = background);
        background_and_cancel(, release = background, on_lost = cancel);
        hold_at_least(, hold_at_least = "1ms");
        hold_after_ok(, hold_after_ok = "1ms");
        hold_after_ok_in_the_background(, hold_after_ok = "1ms", release = background);
        hold_after_ok_and_cancel(, hold_after_ok = "1ms", on_lost = cancel);
        shared(, shared);
        permits(, permits = 3);
        lease(, lease = _lock);
        fenced(, fenced, lease = _lock);
        tag(, tag = id);
        manager(, manager = locks());
        or_else(, or_else = Err);
        crate_(, crate = lock_runtime);
        all(, wait = "5s", renew, max_hold = "10m", on_lost = cancel, hold_after_ok = "1ms", release = background,
            fenced, lease = _lock, tag = id, manager = locks(), or_else = Err);
    }

    #[redis_lock(key = "o:<id>", for id in &ids, ttl = "30s", lease = lock)]
    async fn several(ids: Vec<u64>) -> Outcome<usize> {
        tick().await;
        assert!(!lock.is_lost());
        Ok(ids.len())
    }

    #[redis_lock(key = "o:<id>", ttl = "30s")]
    async fn generic<T: Display + Send + Sync>(id: T) -> Outcome<String> {
        tick().await;
        Ok(id.to_string())
    }

    /// The output is never borrowed across an await, so it need not be `Sync`.
    #[redis_lock(key = "o:<id>", ttl = "30s")]
    async fn output_is_not_sync(id: u64) -> Outcome<Cell<u64>> {
        tick().await;
        Ok(Cell::new(id))
    }

    #[redis_lock(key = "o:<id>", ttl = "30s", release = background)]
    async fn output_is_not_even_send(id: u64) -> Outcome<Rc<u64>> {
        tick().await;
        Ok(Rc::new(id))
    }

    /// With every option, the future is `Sync` if the unannotated future is (guarantee 6).
    #[test]
    fn sync_future_stays_sync() {
        for outcome in with_each_option() {
            assert_eq!(outcome.unwrap(), 7);
        }
        assert_eq!(run(is_send_and_sync(several(vec![1, 2]))).unwrap(), 2);
        assert_eq!(run(is_send_and_sync(generic("x"))).unwrap(), "x");
        assert_eq!(
            run(is_send_and_sync(output_is_not_sync(7))).unwrap().get(),
            7
        );
        assert_eq!(
            *run(is_send_and_sync(output_is_not_even_send(7))).unwrap(),
            7
        );
        assert_eq!(run(is_send_and_sync(level_20(7))).unwrap(), 7);
    }

    #[redis_lock(key = "o:<id>", ttl = "30s")]
    async fn holds_a_cell(id: u64) -> Outcome<u64> {
        let cell = Cell::new(id);
        tick().await;
        Ok(cell.get())
    }

    /// Returns whether a value's type is `Sync`. Method resolution prefers the inherent method,
    /// which requires `Sync`, to the trait's fallback.
    macro_rules! is_sync {
        ($value:expr) => {{
            struct Probe<T>(T);
            #[allow(dead_code, reason = "only one of the two is used")]
            trait Otherwise {
                fn is_sync(&self) -> bool {
                    false
                }
            }
            impl<T> Otherwise for &Probe<T> {}
            impl<T: Sync> Probe<T> {
                #[allow(dead_code, reason = "only one of the two is used")]
                fn is_sync(&self) -> bool {
                    true
                }
            }
            (&Probe($value)).is_sync()
        }};
    }

    /// A body that is not `Sync` compiles, and its future is not `Sync` either (guarantee 6).
    #[test]
    fn sync_is_neither_required_nor_added() {
        assert_eq!(run(is_send(holds_a_cell(7))).unwrap(), 7);
        assert!(!is_sync!(holds_a_cell(7)));
        assert!(is_sync!(no_option(7)));
    }
}

/// Tests of other attribute macros that are written below `#[redis_lock]`, and therefore receive
/// the function after `#[redis_lock]` has expanded it.
mod attributes_below {
    use super::*;
    use attributes::{boxed, numbers_marked_calls};

    /// A type with a lifetime parameter.
    #[derive(Clone, Copy)]
    struct Context<'a>(#[expect(dead_code, reason = "only its lifetime matters")] &'a str);

    macro_rules! with_unused_borrows {
        ($name:ident $(#[$attribute:meta])*) => {
            $(#[$attribute])*
            #[boxed]
            #[allow(elided_lifetimes_in_paths, reason = "a function that is not async may hide a lifetime")]
            async fn $name<T>(
                _name: &str,
                _pair: (&str, [&u8; 1]),
                _: &str,
                _context: Context<'_>,
                _hidden: Context,
                _generic: T,
                _opaque: impl Copy,
            ) -> Outcome<u8> {
                tick().await;
                Ok(7)
            }
        };
    }

    with_unused_borrows!(unused_borrows_plain);
    with_unused_borrows!(unused_borrows_locked #[redis_lock(key = "o", ttl = "30s")]);

    /// `#[redis_lock]` does not move an unused parameter into the body if the parameter needs no
    /// drop, or if another attribute (here `#[boxed]`) may make the body outlive it (guarantee 6).
    #[test]
    fn boxed_body_can_outlive_unused_parameters() {
        let call = {
            let (name, byte) = (String::from("x"), 1);
            let context = Context(&name);
            drop(unused_borrows_plain(
                &name,
                (&name, [&byte]),
                &name,
                context,
                context,
                context,
                context,
            ));
            unused_borrows_locked(
                &name,
                (&name, [&byte]),
                &name,
                context,
                context,
                context,
                context,
            )
        };
        assert_eq!(run(is_send(call)).unwrap(), 7);
    }

    /// `#[boxed]` moves the body into an async block without a type annotation, and `collect` must
    /// still infer its type (guarantee 6).
    #[redis_lock(key = "o", ttl = "30s")]
    #[boxed]
    async fn inferred_from_return_type(numbers: Vec<u8>) -> Outcome<Vec<u64>> {
        Ok(numbers.into_iter().map(Into::into).collect())
    }

    #[test]
    fn boxed_body_infers_type_from_signature() {
        assert_eq!(
            run(is_send(inferred_from_return_type(vec![1, 2]))).unwrap(),
            [1, 2]
        );
    }

    macro_rules! marked_calls {
        ($name:ident $(#[$attribute:meta])*) => {
            $(#[$attribute])*
            #[numbers_marked_calls]
            async fn $name() -> Outcome<Vec<usize>> {
                let mut all = Vec::from([marked()]);
                if all.is_empty() {
                    return Ok(Vec::from([marked()]));
                }
                tick().await;
                let more = || marked();
                all.push(more());
                Ok(all.into_iter().chain([marked()]).collect())
            }
        };
    }

    marked_calls!(plain);
    marked_calls!(locked #[redis_lock(key = "o", ttl = "30s")]);
    marked_calls!(cancelled #[redis_lock(key = "o", ttl = "30s", on_lost = cancel, release = background)]);

    /// An attribute that searches the body finds the same expressions with and without the lock
    /// (guarantee 6).
    #[test]
    fn other_attributes_can_inspect_the_body() {
        let found = run_plain(plain()).unwrap();
        assert_eq!(found, [0, 2, 3]);
        assert_eq!(run(locked()).unwrap(), found);
        assert_eq!(run(cancelled()).unwrap(), found);
    }

    fn run_plain<F: Future>(call: F) -> F::Output {
        tokio::runtime::Builder::new_current_thread()
            .build()
            .unwrap()
            .block_on(call)
    }
}
