//! Random bytes from the operating system's source, for tokens.
//!
//! The system call takes a tenth of the processor time of a whole lock. So a thread draws bytes for several tokens at once, and
//! gives each byte out once.
//!
//! A clone of the process (a fork, a machine restored from a snapshot) has the bytes that are left, too. Two rules keep its tokens
//! apart:
//!
//! - Bytes are good for [`FRESH`] only. So only a process that is cloned right after it has made a token has any. Such a clone has
//!   that token too, wherever its bytes came from.
//! - The time is mixed into them. Two clones would have to use the same bytes at the same reading of their clocks.

use std::cell::RefCell;
use std::time::{Duration, SystemTime};

/// For so many tokens at once.
const DRAWN: usize = 16;
const FRESH: Duration = Duration::from_micros(250);

#[derive(Clone)]
struct Drawn {
    bytes: [[u8; 16]; DRAWN],
    left: usize,
    /// By the wall clock, which a token needs anyway.
    at: SystemTime,
}

thread_local! {
    static OF_THREAD: RefCell<Drawn> = const { RefCell::new(Drawn::NONE) };
}

/// The bytes of a token that is made `now`.
pub(crate) fn bytes(now: SystemTime) -> Result<[u8; 16], getrandom::Error> {
    OF_THREAD.with_borrow_mut(|drawn| drawn.take(now))
}

impl Drawn {
    const NONE: Self = Self { bytes: [[0; 16]; DRAWN], left: 0, at: SystemTime::UNIX_EPOCH };

    fn take(&mut self, now: SystemTime) -> Result<[u8; 16], getrandom::Error> {
        let age = match now.duration_since(self.at) {
            Ok(age) if age < FRESH && self.left > 0 => age,
            _ => {
                // Also if the source fails.
                self.left = 0;
                getrandom::fill(self.bytes.as_flattened_mut())?;
                (self.left, self.at) = (DRAWN, now);
                Duration::ZERO
            }
        };
        self.left -= 1;
        // Into the last bits: a token keeps those.
        Ok((u128::from_be_bytes(self.bytes[self.left]) ^ age.as_nanos()).to_be_bytes())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;
    use crate::holder::uuid;

    /// What a process has right after a token, and when that was made.
    fn after_a_token() -> (Drawn, SystemTime) {
        let (mut drawn, now) = (Drawn::NONE, SystemTime::now());
        drawn.take(now).unwrap();
        (drawn, now)
    }

    /// Promise 2.
    #[test]
    fn no_bytes_are_given_twice_while_the_clock_stands_still() {
        let (mut drawn, now) = after_a_token();
        let all: HashSet<_> = (0..100).map(|_| drawn.take(now).unwrap()).collect();
        assert_eq!(all.len(), 100);
    }

    /// Promise 2: also if their clocks say exactly the same, or were set back.
    #[test]
    fn clones_draw_bytes_of_their_own_after_a_moment() {
        let (drawn, then) = after_a_token();
        for now in [then + FRESH, then + Duration::from_secs(60), then - Duration::from_micros(1)] {
            assert_ne!(drawn.clone().take(now), drawn.clone().take(now));
        }
    }

    /// Promise 2.
    #[test]
    fn clones_that_use_the_same_bytes_make_different_tokens() {
        let (drawn, then) = after_a_token();
        let token = |now| uuid(drawn.clone().take(now).unwrap(), Some(7), now);
        assert_eq!(token(then), token(then), "they have the same bytes");
        let all: HashSet<_> = (0..2_500).map(|n| token(then + Duration::from_nanos(100 * n))).collect();
        assert_eq!(all.len(), 2_500);
    }
}
