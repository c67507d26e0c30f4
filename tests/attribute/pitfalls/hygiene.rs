//! Pitfalls of macro hygiene: the user's names and macros must not interfere with the generated
//! code.

use std::future::Future;

use lock_runtime::{LockManager, redis_lock};
use tests::calls::{run, run_while_held, run_with_keys, tick};

use super::Outcome;

/// async-trait#46, async-trait#104: macro-generated methods whose key is a macro argument.
mod pitfall_26_hygiene {
    use super::*;

    struct Shop {
        id: u64,
    }

    macro_rules! method {
        ($name:ident, $key:literal) => {
            #[redis_lock(key = $key, ttl = "30s", lease = lock, or_else = |_| String::new())]
            async fn $name(&self, order: u64, (a, _b): (u64, u64)) -> String {
                format!("{} {} {order} {a}", self.id, lock.key())
            }
        };
        ($name:ident, $key:literal, $param:ident, $ttl:expr) => {
            #[redis_lock(key = $key, ttl = $ttl, lease = lock, or_else = |_| String::new())]
            async fn $name(&self, $param: u64) -> String {
                format!("{} {}", lock.key(), $param)
            }
        };
    }

    impl Shop {
        method!(f, "o:<self.id>/<order>/<a>");
        method!(own_parameter, "o:<other>/<self.id>", other, "30s");
    }

    #[test]
    fn placeholders_resolve_in_macro_generated_methods() {
        assert_eq!(run(Shop { id: 7 }.f(8, (9, 10))), "7 o:7/8/9 8 9");
        assert_eq!(run(Shop { id: 7 }.own_parameter(8)), "o:8/7 8");
    }
}

/// async-recursion#29, tokio#4513: the attribute accepts types, blocks and expressions that come
/// from `macro_rules!` fragments, which the compiler wraps in invisible delimiters.
mod pitfall_27_invisible_groups {
    use super::*;
    use std::time::Duration;

    macro_rules! mk {
        ($name:ident, $arg:ty, $ret:ty, $body:block, $ttl:expr, $or_else:expr) => {
            #[redis_lock(key = "o:<id>", ttl = $ttl, or_else = $or_else)]
            async fn $name(id: $arg) -> $ret $body
        };
        ($vis:vis $name:ident) => {
            #[redis_lock(key = "o:<id>", ttl = "30s", or_else = |_| 0)]
            $vis async fn $name(id: u8) -> u8 {
                id
            }
        };
    }

    const TTL: Duration = Duration::from_secs(3);
    mk!(f, &str, u8, { 5 }, "30s", |_| 0);
    mk!(
        boxed,
        Wrapped<'_>,
        Box<dyn std::fmt::Debug>,
        { Box::new(5) },
        TTL,
        |_| Box::new("")
    );
    mk!(private);
    mk!(pub(crate) visible);
    mk!(never, u8, !, { panic!("never") }, TTL * 2, |error| panic!(
        "{error}"
    ));

    struct Wrapped<'a>(&'a str);
    impl std::fmt::Display for Wrapped<'_> {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str(self.0)
        }
    }

    #[test]
    fn macro_fragments_are_accepted() {
        assert_eq!(run(f("x")), 5);
        assert_eq!(format!("{:?}", run(boxed(Wrapped("x")))), "5");
        assert_eq!(run(private(5)) + run(visible(5)), 10);
        assert!(std::panic::catch_unwind(|| run(never(5))).is_err());
    }
}

/// cached#230, cached#114, memoize#21, emit#155: a parameter may have the same name as a variable
/// in the generated code.
mod pitfall_29_colliding_names {
    use super::*;

    #[redis_lock(key = "o:<key>", ttl = "30s", or_else = |_| 0)]
    async fn f(key: u64, guard: u8, out: u8) -> u64 {
        key + u64::from(guard) + u64::from(out)
    }

    #[allow(
        clippy::too_many_arguments,
        reason = "one parameter for each generated name"
    )]
    #[redis_lock(
        key = "o:<key>/<site>",
        ttl = "30s",
        wait = "1s",
        renew,
        max_hold = "1h",
        hold_at_least = "10ms",
        permits = 1,
        lease = lock,
        tag = tag,
        manager = manager,
        or_else = |error| { drop(error); 0 }
    )]
    async fn all(
        key: u8,
        site: u8,
        ttl: u8,
        wait: u8,
        max_hold: u8,
        hold_at_least: u8,
        permits: u8,
        tag: u8,
        manager: &LockManager,
        call: u8,
        lease: u8,
        returns: u8,
        out: u8,
        value: u8,
        refused: u8,
        error: u8,
    ) -> usize {
        let _: &LockManager = manager;
        let sum = key + site + ttl + wait + max_hold + hold_at_least + permits + tag;
        let sum = sum + call + lease + returns + out + value + refused + error;
        usize::from(sum) + lock.key().len()
    }

    #[redis_lock(key = "o:<keys>/<key>", for (keys, key) in site, ttl = "30s", lease = lock, or_else = |_| 0)]
    async fn several(site: &[(u8, u8)], ttl: u8) -> usize {
        lock.keys().len() + usize::from(ttl)
    }

    /// A user's item may have the same name as a generated item.
    const SITE: &str = "site";
    static CALL: &str = "call";

    #[redis_lock(key = "o:<SITE>/<CALL>", ttl = "30s", lease = lease, or_else = |_| SITE.to_owned())]
    async fn items() -> String {
        let text: &str = SITE;
        format!("{text} {CALL} {}", lease.key())
    }

    #[redis_lock(key = "o:<__key>", ttl = "30s", or_else = |_| 0)]
    async fn underscores(__key: u8) -> u8 {
        1
    }

    /// For each given name, runs a function annotated with `lease = <name>`. The test passes the
    /// names of variables in the generated code.
    macro_rules! named {
        ($($name:ident)*) => {[$({
            #[redis_lock(key = "o", ttl = "30s", lease = $name, or_else = |_| 0)]
            async fn f() -> usize {
                $name.keys().len()
            }
            run(f())
        }),*]};
    }

    #[test]
    fn lease_variable_may_have_the_name_of_a_generated_variable() {
        let found = named! { body call error hint kept key lease out output refused returns running site ttl };
        assert_eq!(found, [1; 14]);
    }

    #[test]
    fn user_names_do_not_collide_with_expansion() {
        assert_eq!(run(f(1, 2, 3)), 6);
        let locks = LockManager::builder().prefix("").build_in_memory();
        assert_eq!(
            run(all(1, 1, 1, 1, 1, 1, 1, 1, &locks, 1, 1, 1, 1, 1, 1, 1)),
            15 + 5
        );
        assert_eq!(run(several(&[(1, 2), (3, 4)], 1)), 3);
        assert_eq!(run(items()), "site call o:site/call");
        assert_eq!(run(underscores(1)), 1);
    }
}

/// ntest#20, tokio#7997, tokio#7928: the expansion still compiles if the user's code shadows `Ok`,
/// `Option`, `std`, `core` or standard macros.
#[allow(
    dead_code,
    unused_macros,
    reason = "decoys that the expansion must not use"
)]
mod pitfall_31_shadowed_prelude {
    use lock_runtime::redis_lock;

    struct Ok;
    struct Err;
    struct Some;
    struct None;
    struct Option;
    struct Result;
    struct Box;
    struct Future;
    mod std {}
    mod core {}
    mod alloc {}
    macro_rules! format_args {
        () => {};
    }
    macro_rules! concat {
        () => {};
    }
    macro_rules! module_path {
        () => {};
    }
    macro_rules! pin {
        () => {};
    }

    #[redis_lock(key = "o:<id>", ttl = "30s", wait = "1s", renew, tag = id, lease = lock, or_else = |_| 0)]
    async fn f(id: u64) -> usize {
        lock.key().len()
    }

    #[test]
    fn expansion_ignores_shadowed_prelude_names() {
        assert_eq!(super::run(f(3)), 3);
    }
}

/// The expansion compiles in a module with `#![no_implicit_prelude]`.
mod pitfall_31_no_prelude {
    #![no_implicit_prelude]
    use ::lock_runtime::redis_lock;

    #[redis_lock(key = "o:<id>", ttl = "30s", wait = "1s", renew, tag = id, lease = lock, or_else = |_| 0)]
    async fn f(id: u64) -> usize {
        lock.key().len()
    }

    #[redis_lock(key = "o:<id>", ttl = "30s")]
    async fn with_mut(mut id: u64) -> ::core::result::Result<u64, ::lock_runtime::LockError> {
        id += 1;
        ::core::result::Result::Ok(id)
    }

    #[::core::prelude::v1::test]
    fn expansion_compiles_without_prelude() {
        ::core::assert_eq!(super::run(f(3)), 3);
        ::core::assert!(::core::matches!(
            super::run(with_mut(3)),
            ::core::result::Result::Ok(4)
        ));
    }
}

/// tokio#2312, tokio#3302: the `crate` option lets the expansion find `lock_runtime` under a
/// different path.
mod pitfall_32_renamed_crate {
    use super::*;

    /// Simulates a crate named `my` that exposes `lock_runtime` as `my::lock`.
    pub(crate) mod my {
        pub(crate) mod lock {
            pub(crate) use lock_runtime::__private;
        }
    }

    #[redis_lock(key = "o:<id>", ttl = "30s", lease = lock, crate = self::my::lock)]
    async fn f(id: u64) -> Outcome<usize> {
        Ok(lock.key().len() + usize::from(id == 3))
    }

    #[redis_lock(crate = crate::pitfalls::hygiene::pitfall_32_renamed_crate::my::lock, key = "o:<id>", ttl = "30s", or_else = |_| 0)]
    async fn absolute(id: u64) -> u64 {
        id
    }

    #[test]
    fn crate_option_selects_runtime_path() {
        assert_eq!(run(f(3)).unwrap(), 4);
        assert_eq!(run(absolute(3)), 3);
    }
}

/// serenity#1454, `function_name#4`, boltffi#625: raw identifiers.
mod pitfall_33_raw_identifiers {
    use super::*;

    struct Shop {
        r#type: u64,
    }
    impl Shop {
        fn r#fn(&self) -> u64 {
            self.r#type
        }
    }

    #[redis_lock(key = "o:<r#type>/<type>", ttl = "30s", or_else = |_| 0)]
    async fn r#match(r#type: u64) -> u64 {
        r#type
    }

    #[redis_lock(key = "o:<s.type>/<s.r#fn()>/<s.fn()>", ttl = "30s", lease = r#fn, or_else = |_| String::new())]
    async fn r#loop(s: Shop, mut r#mut: u8) -> String {
        r#mut += 1;
        format!("{} {} {}", s.r#type, r#mut, r#fn.key())
    }

    #[redis_lock(key = "o:<r#type>", ttl = "30s")]
    async fn r#where(r#type: u64) -> Outcome<u64> {
        Ok(r#type)
    }

    #[test]
    fn raw_identifiers_are_accepted_and_errors_omit_the_raw_prefix() {
        assert_eq!(run_with_keys(r#match(3)), (3, vec!["o:3/3".to_owned()]));
        assert_eq!(run(r#loop(Shop { r#type: 4 }, 5)), "4 6 o:4/4/4");
        let error = run_while_held("o:3", r#where(3)).unwrap_err();
        assert!(
            error
                .function()
                .unwrap()
                .ends_with("::pitfall_33_raw_identifiers::where"),
            "{error}"
        );
    }
}

/// A blanket trait in scope, such as `RunQueryDsl` in `diesel_async`, adds by-value methods to
/// every type. The generated code must not call one of them in place of a `lock_runtime` method
/// with the same name, although method resolution prefers by-value methods.
mod pitfall_41_methods_of_every_type {
    use super::*;

    #[allow(dead_code, reason = "simulates a trait from another crate")]
    trait RunQuery: Sized {
        fn first(self, _connection: &mut u8) {}
        fn run(self) {}
        fn lease(self) {}
        fn literal(self) {}
        fn value(self) {}
        fn debug(self) {}
        fn push(self) {}
        fn leaves(self) {}
        #[allow(
            clippy::wrong_self_convention,
            reason = "it must take precedence over ours"
        )]
        fn is_invalid(self) {}
        fn expression(self) {}
    }

    impl<T> RunQuery for T {}

    #[redis_lock(key = "o:<id>", ttl = "30s")]
    async fn f(id: u64) -> Outcome<u64> {
        id.first(&mut 0);
        Ok(id)
    }

    #[redis_lock(key = "o:<id>:<sku:?>", for sku in &skus, key = lock_runtime::Key::verbatim(id), ttl = "30s", lease = lock)]
    async fn several(id: u64, skus: Vec<u64>) -> Outcome<usize> {
        id.push();
        Ok(lock.keys().count())
    }

    #[test]
    fn expansion_ignores_blanket_trait_methods() {
        assert_eq!(run(f(7)).unwrap(), 7);
        assert_eq!(run(several(7, vec![1, 2])).unwrap(), 3);
    }
}

/// rust#131446: in `let name = ...`, `name` refers to a unit struct or constant of that name if one
/// is in scope, regardless of macro hygiene. Such items must not break the generated code. They are
/// common: diesel's `dsl::*` imports a unit struct for each column, and an actix-web route defines
/// one for its handler.
#[allow(
    dead_code,
    non_camel_case_types,
    non_upper_case_globals,
    reason = "decoys that the expansion must not use"
)]
mod pitfall_42_items_named_like_variables {
    use super::*;
    use std::pin::Pin;

    macro_rules! columns {
        ($($name:ident)*) => { $(struct $name;)* };
    }

    columns! {
        body call error here hint hold_after_ok hold_at_least kept key keys lease made max_hold permits refused render returns
        running site tag ttl wait
    }

    const value: u8 = 1;
    static output: u8 = 1;

    #[redis_lock(
        key = "o:<id>:<name:*^4>:<name.len()>:<name:?>",
        ttl = "30s",
        wait = "1s",
        renew,
        max_hold = "10m",
        on_lost = cancel,
        hold_after_ok = "1ms",
        release = background,
        lease = lock,
        tag = id
    )]
    async fn one_key(id: u64, mut name: String) -> Outcome<String> {
        name.push_str(lock.key());
        tick().await;
        Ok(name)
    }

    #[redis_lock(key = "o:<id>", for id in &ids, key = "all", ttl = "30s", shared, manager = locks, or_else = |_| 0)]
    async fn several(ids: Vec<u64>, locks: &LockManager) -> usize {
        tick().await;
        ids.len()
    }

    #[redis_lock(key = "o:<id>", ttl = "30s", hold_at_least = "10ms", fenced, lease = lock)]
    fn boxed(id: u64) -> Pin<Box<dyn Future<Output = Outcome<bool>> + Send>> {
        Box::pin(async move { Ok(lock.fence().is_some() && id == 7) })
    }

    #[redis_lock(key = "o", ttl = "30s", or_else = |_| std::process::abort())]
    async fn never() -> ! {
        loop {
            tick().await;
        }
    }

    #[test]
    fn user_structs_and_constants_may_be_named_like_generated_variables() {
        assert_eq!(
            run(one_key(7, "ab".to_owned())).unwrap(),
            "abo:7:*ab*:2:\"ab\""
        );
        let locks = LockManager::builder().prefix("").build_in_memory();
        assert_eq!(run(several(vec![1, 2], &locks)), 2);
        assert!(run(boxed(7)).unwrap());
    }
}
