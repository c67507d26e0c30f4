//! Evaluates each case in a plain function, and in every place of an annotated one.
#![allow(redundant_semicolons, reason = "plain Rust reports `$statement;` too")]
#![allow(
    clippy::cast_lossless,
    clippy::diverging_sub_expression,
    clippy::maybe_infinite_iter,
    clippy::needless_ifs,
    reason = "the cases need unusual expressions, and `From` is not `const`"
)]

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::Future;
use std::time::Duration;

use lock_runtime::{Key, LockManager, redis_lock};

use super::Outcome;

/// The places that every case reports. A `const` case also reports `signature`.
const PLACES: [&str; 19] = [
    "plain",
    "body",
    "after_inner_attribute",
    "finishing_body",
    "body_with_two_locks",
    "before_returned_block",
    "returned_block",
    "key",
    "for",
    "ttl",
    "wait",
    "max_hold",
    "hold_at_least",
    "hold_after_ok",
    "permits",
    "tag",
    "if",
    "manager",
    "or_else",
];

const SECOND: Duration = Duration::from_secs(1);

thread_local! {
    static VALUES: RefCell<BTreeMap<&'static str, i32>> = RefCell::default();
}

fn report(place: &'static str, value: i32) {
    VALUES.with_borrow_mut(|values| values.insert(place, value));
}

struct Constant<const VALUE: i32>;

#[expect(clippy::unused_self, reason = "the receiver gives the type")]
impl<const VALUE: i32> Constant<VALUE> {
    fn value(self) -> i32 {
        VALUE
    }
}

/// Defines and calls functions that report the value of `{ setup code }` from each place.
macro_rules! in_each_place {
    (const [$($setup:tt)*] $($code:tt)*) => {
        #[redis_lock(key = "order", ttl = "30s")]
        async fn signature() -> Outcome<Constant<{ $($setup)* $($code)* }>> {
            Ok(Constant)
        }

        report("signature", signature().await?.value());
        in_each_place!(let [$($setup)*] $($code)*);
    };
    (let [$($setup:tt)*] $($code:tt)*) => {
        async fn plain() -> Outcome<i32> {
            $($setup)*
            let value = $($code)*;
            Ok(value)
        }

        #[redis_lock(key = "order", ttl = "30s")]
        async fn body() -> Outcome<i32> {
            $($setup)*
            let value = $($code)*;
            Ok(value)
        }

        #[redis_lock(key = "order", ttl = "30s")]
        async fn after_inner_attribute() -> Outcome<i32> {
            #![allow(unused_mut, reason = "stands for any inner attribute")]
            $($setup)*
            let value = $($code)*;
            Ok(value)
        }

        #[redis_lock(key = "order", ttl = "30s", on_cancel = finish)]
        async fn finishing_body() -> Outcome<i32> {
            $($setup)*
            let value = $($code)*;
            Ok(value)
        }

        #[redis_lock(key = "order", ttl = "30s")]
        #[redis_lock(key = "customer", ttl = "30s")]
        async fn body_with_two_locks() -> Outcome<i32> {
            $($setup)*
            let value = $($code)*;
            Ok(value)
        }

        #[redis_lock(key = "order", ttl = "30s")]
        fn before_returned_block() -> impl Future<Output = Outcome<i32>> {
            $($setup)*
            let value = $($code)*;
            async move { Ok(value) }
        }

        #[redis_lock(key = "order", ttl = "30s")]
        fn returned_block() -> impl Future<Output = Outcome<i32>> {
            Box::pin(async move {
                $($setup)*
                let value = $($code)*;
                Ok(value)
            })
        }

        #[redis_lock(
            key = { $($setup)* report("key", $($code)*); "job" },
            ttl = { $($setup)* report("ttl", $($code)*); SECOND * 30 },
            wait = { $($setup)* report("wait", $($code)*); SECOND },
            renew,
            max_hold = { $($setup)* report("max_hold", $($code)*); SECOND * 60 },
            hold_at_least = { $($setup)* report("hold_at_least", $($code)*); SECOND },
            tag = { $($setup)* report("tag", $($code)*); "trace" },
            if = { $($setup)* report("if", $($code)*); true },
        )]
        async fn options() -> Outcome<()> {
            Ok(())
        }

        #[redis_lock(
            key = "stock:<sku>",
            for sku in { $($setup)* report("for", $($code)*); [7] },
            ttl = "30s",
            hold_after_ok = { $($setup)* report("hold_after_ok", $($code)*); SECOND },
        )]
        async fn retained() -> Outcome<()> {
            Ok(())
        }

        #[redis_lock(
            key = "pool",
            ttl = "30s",
            permits = { $($setup)* report("permits", $($code)*); 2 },
            manager = { $($setup)* report("manager", $($code)*); LockManager::in_memory() },
        )]
        async fn semaphore() -> Outcome<()> {
            Ok(())
        }

        #[redis_lock(
            key = Key::verbatim(String::new()),
            ttl = "30s",
            or_else = { $($setup)* report("or_else", $($code)*); Err },
        )]
        async fn invalid_key() -> Outcome<()> {
            Ok(())
        }

        report("plain", plain().await?);
        report("body", body().await?);
        report("after_inner_attribute", after_inner_attribute().await?);
        report("finishing_body", finishing_body().await?);
        report("body_with_two_locks", body_with_two_locks().await?);
        report("before_returned_block", before_returned_block().await?);
        report("returned_block", returned_block().await?);
        options().await?;
        retained().await?;
        semaphore().await?;
        invalid_key().await.unwrap_err();
    };
}

async fn assert_everywhere(right: i32, kind: &str, calls: impl Future<Output = Outcome<()>>) {
    LockManager::in_memory().scope(calls).await.unwrap();
    let places = PLACES
        .into_iter()
        .chain((kind == "const").then_some("signature"));
    let expected: BTreeMap<_, _> = places.map(|place| (place, right)).collect();
    assert_eq!(VALUES.take(), expected);
}

/// Defines a test for each `KIND name(matcher) with (input): [statements] { code } == value;`.
/// The kind is `const` if a signature can contain the case, and otherwise `let`.
macro_rules! cases {
    ($($kind:tt $name:ident $matcher:tt with $input:tt: $setup:tt { $($code:tt)* } == $right:literal;)*) => {$(
        #[tokio::test]
        async fn $name() {
            macro_rules! generate {
                $matcher => { in_each_place!($kind $setup $($code)*); };
            }

            let calls = async {
                generate! $input;
                Ok(())
            };
            assert_everywhere($right, stringify!($kind), calls).await;
        }
    )*};
}

const YES: bool = true;
const NO: bool = false;
const THREE: i32 = 3;
const PAIR: &[i32; 2] = &[1, 2];
const HOOKS: Hooks = Hooks { run: || 1 };

struct Hooks {
    run: fn() -> i32,
}

impl Hooks {
    #[allow(dead_code, reason = "only a wrong expansion calls it")]
    fn run(&self) -> i32 {
        (self.run)() + 1
    }
}

#[derive(PartialEq)]
enum Status {
    Open,
    Paid,
}

/// Returns the number of `(` in the input of a macro.
fn parentheses(text: &str) -> i32 {
    text.matches('(').count().try_into().unwrap()
}

// Fragments that would merge with their neighbours.
cases! {
    const binary($price:expr) with (100 + 20): [] { $price * 3 } == 360;
    const right_operand($cost:expr) with (20 - 5): [] { 100 - $cost } == 85;
    const negated($exempt:expr) with (YES && NO): [] { if !$exempt { 1 } else { 0 } } == 1;
    const cast($mask:expr) with (1u8 as i32): [] { !$mask } == -2;
    const start_of_a_statement($price:expr) with (100 + 20): [] { { $price * 3 } } == 360;
    const nested($price:expr) with (100 + 20): [] { i32::abs([($price * 3) + 1][0]) } == 361;
    const method_of_a_negation($e:expr) with (-2i32): [] { $e.pow(2) } == 4;
    const method_of_a_negative_literal($e:literal) with (-2i32): [] { $e.pow(2) } == 4;
    const method_of_a_reference($e:expr) with (&THREE): [] { $e.pow(2) } == 9;
    const method_of_a_raw_pointer($e:expr) with (&raw const *PAIR): [] { $e.is_null() as i32 } == 0;
    const index_of_a_dereference($e:expr) with (*PAIR): [] { $e[1] } == 2;
    let call_of_a_dereference($e:expr) with (*Box::new(HOOKS.run)): [] { $e() } == 1;
    let question_mark($e:expr) with (*Box::new(Some(3))): [let get = || Some($e? + 1);] { get().unwrap() } == 4;
    let call_of_a_field($hook:expr) with (HOOKS.run): [] { $hook() } == 1;
    let call_of_a_closure($e:expr) with (|n| n + 1): [] { $e(2) } == 3;
    let range($days:expr) with (1..4): [] { $days.sum::<i32>() } == 6;
    let range_without_an_end($days:expr) with (1..): [let is_equal = (1..) == $days;] { is_equal as i32 } == 1;
    const range_without_a_start($p:pat) with (..4): [] { match (&THREE, 0) { (&$p, _) => 1, _ => 0 } } == 1;
    let full_range($all:expr) with (..): [] { PAIR[$all.to_owned()][1] } == 2;
    let assignment($n:ident, $set:expr) with (n, n = 5): [let $n; let is_unit = $set == ();] { $n + is_unit as i32 } == 6;
    const break_with_a_value($leave:expr) with (break NO):
        [#[allow(unreachable_code)] let left = loop { let _ = $leave || YES; };] { left as i32 } == 0;
    let return_with_a_value($leave:expr) with (return NO):
        [#[allow(unreachable_code)] let leave = || { $leave || YES };] { leave() as i32 } == 0;
    const alternatives_in_a_pattern($p:pat) with (1 | 3): [] { match THREE { n @ $p => n, _ => 0 } } == 3;
    let struct_in_a_condition($e:expr) with (Status::Open {}):
        [let mut n = 0; if Status::Paid == $e { n += 1; }] { n } == 0;
    // The added parentheses must not cause `unused_parens`.
    const whole_pattern($p:pat) with (1 | 3): [] { match THREE { $p => 1, _ => 0 } } == 1;
    // These `!` do not belong to a macro.
    const negation_after_a_keyword($n:expr) with (1 + 2): [] { if !($n * 2 == 6) { 0 } else { 1 } } == 1;
    const negation_after_a_label($n:expr) with (1 + 2): [] { 'a: { break 'a !($n * 2) } } == -7;
    const negation_after_a_block($n:expr, $b:block) with (1 + 2, {}): [] { { if NO $b !($n * 2) } } == -7;
}

// Fragments that must not get parentheses.
cases! {
    const range_pattern($low:literal, $high:literal) with (-5, -1): [] { match -THREE { $low..=$high => 1, _ => 0 } } == 1;
    const rest_pattern($rest:pat) with (..): [let [_, tail @ $rest] = *PAIR;] { tail[0] } == 2;
    const constant_argument($n:literal) with (-1): [let Constant::<$n> = Constant::<-1>;] { $n } == -1;
    const block($b:block) with ({ 1 }): [] { if YES $b else { 0 } } == 1;
    const item($i:item) with (const ONE: i32 = 1;): [$i] { ONE } == 1;
    const attribute($m:meta) with (cfg(all())): [#[$m] let n = 1;] { n } == 1;
    // `syn` parses this `let` as the left operand of `&&`.
    const first_statement($ok:ident, $s:stmt) with (ok, let ok = YES && match THREE { 3 => YES, _ => NO }):
        [$s;] { $ok as i32 } == 1;
    const later_statement($ok:ident, $s:stmt) with (ok, let ok = YES && NO): [let n = 1; $s;] { n + $ok as i32 } == 1;
    const statement_after_a_block($ok:ident, $s:stmt) with (ok, let ok = YES && NO): [if NO {} $s;] { $ok as i32 } == 0;
    let macro_input($e:expr) with (1 + 2): [] { parentheses(stringify!($e * 2)) } == 0;
    let input_of_a_macro_path($name:path, $e:expr) with (std::stringify, 1 + 2): [] { parentheses({ $name!($e * 2) }) } == 0;
    let macro_definition($e:expr) with (1 + 2):
        [macro_rules! call { ($name:ident $bang:tt) => { $name $bang ($e * 2) }; }] { parentheses(call!(stringify!)) } == 0;
}
