//! Fragments in a function that has another attribute macro.

use lock_runtime::redis_lock;
use tests::calls::run;

use super::Outcome;

#[test]
fn another_attribute_gets_its_arguments_unchanged() {
    macro_rules! generate {
        ($n:expr) => {
            #[redis_lock(key = "order", ttl = "30s")]
            #[attributes::shows_its_arguments($n * 2)]
            async fn pay() -> Outcome<()> {
                Ok(())
            }
        };
    }

    generate!(1 + 2);
    run(pay()).unwrap();
    assert_eq!(ARGUMENTS, "1 + 2 * 2");
}

/// The manual advises these parentheses, because the other attributes lose the invisible group.
#[test]
fn parentheses_work_beside_async_trait_and_instrument() {
    #[async_trait::async_trait]
    trait Priced {
        async fn total(&self) -> Outcome<u64>;
    }

    macro_rules! generate {
        ($price:expr) => {
            #[async_trait::async_trait]
            impl Priced for () {
                #[redis_lock(key = "order", ttl = "30s")]
                async fn total(&self) -> Outcome<u64> {
                    Ok(($price) * 3)
                }
            }

            #[tracing::instrument]
            #[redis_lock(key = "order", ttl = "30s")]
            async fn instrument_above() -> Outcome<u64> {
                let total = ($price) * 3;
                Ok(total)
            }

            #[redis_lock(key = "order", ttl = "30s")]
            #[tracing::instrument]
            async fn instrument_below() -> Outcome<u64> {
                let total = ($price) * 3;
                Ok(total)
            }
        };
    }

    generate!(100 + 20);
    let totals = [
        run(().total()),
        run(instrument_above()),
        run(instrument_below()),
    ];
    assert_eq!(totals.map(Result::unwrap), [360; 3]);
}
