//! Fragments that contain other fragments. `syn` cannot parse all of them, so some are compile errors
//! in a signature or an option.

use std::future::Future;

use lock_runtime::redis_lock;
use tests::calls::run;

use super::Outcome;

const PAIR: [usize; 2] = [1, 2];

macro_rules! assert_tripled {
    ($e:expr, $right:literal) => {{
        #[redis_lock(key = "order", ttl = "30s")]
        async fn after_inner_attribute() -> Outcome<usize> {
            #![allow(unused_mut, reason = "stands for any inner attribute")]
            let value = $e * 3;
            Ok(value)
        }

        #[redis_lock(key = "order", ttl = "30s")]
        fn before_returned_block() -> impl Future<Output = Outcome<usize>> {
            let value = $e * 3;
            async move { Ok(value) }
        }

        let locked = [run(after_inner_attribute()), run(before_returned_block())];
        assert_eq!(($e * 3, locked.map(Result::unwrap)), ($right, [$right; 2]));
    }};
}

#[test]
fn outer_fragment_keeps_its_value() {
    macro_rules! forward {
        ($block:block, $function:path, $label:lifetime) => {
            assert_tripled!(1 + match PAIR[0] { 1 => $block _ => 0 }, 6);
            assert_tripled!(1 + if PAIR[0] == 1 $block else { 0 }, 6);
            assert_tripled!($function() + 1, 15);
            assert_tripled!(PAIR[0] + $label: { if PAIR[0] == 1 { break $label 1; } 0 }, 6);
        };
    }

    forward!({ 1 }, size_of<u32>, 'outer);
}
