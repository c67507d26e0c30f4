//! Fragments in the signature, and in place of a whole body or function.

use std::future::Future;
use std::pin::Pin;

use lock_runtime::redis_lock;
use tests::calls::{run, run_with_keys};

use super::Outcome;

#[test]
fn array_lengths_keep_their_value() {
    macro_rules! generate {
        ($n:expr) => {
            #[redis_lock(key = "order", ttl = "30s")]
            async fn size_of_parameter(bytes: Option<[u8; $n * 2]>) -> Outcome<usize> {
                Ok(bytes.unwrap_or_default().len())
            }

            // The expansion repeats this output type in the body.
            #[redis_lock(key = "order", ttl = "30s")]
            fn output() -> Pin<Box<dyn Future<Output = Outcome<[u8; $n * 2]>>>> {
                Box::pin(async move { Ok(Default::default()) })
            }
        };
    }

    generate!(1 + 2);
    assert_eq!(run(size_of_parameter(None)).unwrap(), 6);
    assert_eq!(run(output()).unwrap().len(), 6);
}

#[test]
fn whole_body_or_function_can_be_a_fragment() {
    macro_rules! annotate {
        ($function:item $body:block) => {
            #[redis_lock(key = "order", ttl = "30s")]
            $function

            #[redis_lock(key = "order", ttl = "30s")]
            async fn from_block() -> Outcome<usize> $body
        };
    }
    macro_rules! generate {
        ($n:expr) => {
            annotate! {
                async fn from_item() -> Outcome<[usize; $n * 2]> { Ok([$n * 3; _]) }
                { Ok($n * 3) }
            }
        };
    }

    generate!(1 + 2);
    assert_eq!(run(from_item()).unwrap().to_vec(), [9; 6]);
    assert_eq!(run(from_block()).unwrap(), 9);
}

#[test]
fn key_can_use_a_name_from_a_pattern_fragment() {
    macro_rules! generate {
        ($id:ident, $pattern:pat, $ty:ty) => {
            #[redis_lock(key = "order:<id>", ttl = "30s")]
            async fn pay($pattern: $ty) -> Outcome<u64> {
                Ok($id)
            }
        };
    }

    generate!(id, (Ok(id) | Err(id)), Result<u64, u64>);
    assert_eq!(run_with_keys(pay(Err(7))).1, ["order:7"]);
}

/// Plain Rust accepts this struct expression in a condition only because it is a fragment.
#[test]
fn struct_fragment_compiles_in_a_condition() {
    #[derive(PartialEq)]
    struct Day {
        number: usize,
    }

    macro_rules! generate {
        ($n:expr, $day:expr) => {
            #[redis_lock(key = "order", ttl = "30s")]
            async fn total(day: Day) -> Outcome<usize> {
                if $day == day { Ok($n * 2) } else { Ok(0) }
            }
        };
    }

    generate!(1 + 2, Day { number: 1 });
    assert_eq!(run(total(Day { number: 1 })).unwrap(), 6);
}
