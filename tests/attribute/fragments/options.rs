//! Fragments directly in an option, and the keys that result.

use lock_runtime::Key;
use lock_runtime::redis_lock;
use tests::calls::{run_while_held, run_with_keys};

use super::Outcome;

const YES: bool = true;
const NO: bool = false;
const THREE: u64 = 3;

#[test]
fn negated_condition_locks() {
    macro_rules! generate {
        ($exempt:expr) => {
            #[redis_lock(key = "order", ttl = "30s", if = !$exempt)]
            async fn pay() -> Outcome<()> {
                Ok(())
            }
        };
    }

    generate!(YES && NO);
    assert!(run_while_held("order", pay()).unwrap_err().is_busy());
}

#[test]
fn key_uses_the_value_of_a_fragment() {
    macro_rules! generate {
        ($shard:expr) => {
            #[redis_lock(key = Key::verbatim($shard), ttl = "30s")]
            #[redis_lock(key = Key::verbatim($shard % 7), ttl = "30s")]
            async fn pay() -> Outcome<()> {
                Ok(())
            }
        };
    }

    generate!(THREE + 5);
    assert_eq!(run_with_keys(pay()).1, ["1", "8"]);
}

#[test]
fn options_can_be_meta_fragments() {
    macro_rules! annotate {
        ($($option:meta),*) => {
            #[redis_lock($($option),*)]
            async fn pay() -> Outcome<()> {
                Ok(())
            }
        };
    }
    macro_rules! generate {
        ($price:expr) => {
            annotate!(
                ttl = "30s",
                key = Key::verbatim($price * 3),
                renew,
                wait = "1s"
            );
        };
    }

    generate!(100 + 20);
    assert_eq!(run_with_keys(pay()).1, ["360"]);
}

#[test]
fn whole_attribute_can_be_a_fragment_or_conditional() {
    macro_rules! annotate {
        ($lock:meta, $price:expr) => {
            #[$lock]
            #[cfg_attr(all(), redis_lock(key = Key::verbatim($price * 2), ttl = "30s"))]
            async fn pay() -> Outcome<()> {
                Ok(())
            }
        };
    }
    macro_rules! generate {
        ($price:expr) => {
            annotate!(
                redis_lock(key = Key::verbatim($price * 3), ttl = "30s"),
                $price
            );
        };
    }

    generate!(100 + 20);
    assert_eq!(run_with_keys(pay()).1, ["240", "360"]);
}

/// Old and new processes exclude each other only if these keys stay the same.
#[test]
fn keys_that_need_no_grouping_are_unchanged() {
    macro_rules! generate {
        ($id:ident, $sum:expr, $ids:expr) => {
            #[redis_lock(key = Key::verbatim(u64::max($sum, 1)), ttl = "30s")]
            #[redis_lock(key = stringify!($sum), ttl = "30s")]
            #[redis_lock(key = Key::verbatim(format!("x{}", $sum * 2)), ttl = "30s")]
            #[redis_lock(key = "stock:<sku>", for sku in $ids, ttl = "30s")]
            async fn pay($id: u64) -> Outcome<()> {
                Ok(())
            }
        };
    }

    generate!(id, id + 1, id..=id);
    assert_eq!(run_with_keys(pay(7)).1, ["stock:7", "x16", "id + 1", "8"]);
}

/// The label is part of events and metrics.
#[test]
fn label_of_a_field_gains_no_parentheses() {
    struct Order {
        names: [&'static str; 1],
    }

    macro_rules! generate {
        ($order:ident, $names:expr) => {
            #[redis_lock(key = $names[0].trim(), ttl = "30s")]
            async fn pay($order: Order) -> Outcome<()> {
                Ok(())
            }
        };
    }

    generate!(order, order.names);
    let error = run_while_held("book", pay(Order { names: ["book"] })).unwrap_err();
    let label = error.template().unwrap().replace(' ', "");
    assert_eq!(label, "order.names[0].trim()");
}
