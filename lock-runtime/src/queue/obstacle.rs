//! What is in the way of a caller that wants several keys, and which of its turns it keeps meanwhile.

use std::time::Duration;

use tokio::time::Instant;

#[derive(Clone, Copy, Default)]
pub(super) struct Obstacle {
    /// The latest key that was in the way, by its index.
    key: Option<usize>,
    /// Since when one is; none while the caller asks for the first time.
    since: Option<Instant>,
    /// How often it was another key than before.
    changes: u32,
}

impl Obstacle {
    /// The key with this index is in the way.
    pub(super) fn note(&mut self, key: usize) {
        self.changes += u32::from(self.key.is_some_and(|before| before != key));
        self.key = Some(key);
        self.since.get_or_insert_with(Instant::now);
    }

    /// The caller asks as if for the first time.
    pub(super) fn restart(&mut self) {
        self.since = None;
    }

    /// Whether the caller keeps the turn at the key with this index while it waits: where it waits, and for a moment at the others.
    /// Who holds what it waits for may want one of those. Where others have each of them in turn, the moments become longer, until
    /// it gets in.
    pub(super) fn keeps(self, key: usize, patience: Duration) -> bool {
        let moment = (patience / 2).saturating_mul(1 << self.changes.min(8));
        self.key == Some(key) || self.since.is_none_or(|since| since.elapsed() < moment)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Promise 10: a caller of two keys gets in although others have each of them in turn.
    #[tokio::test(start_paused = true)]
    async fn turns_are_kept_twice_as_long_each_time_another_key_is_in_the_way() {
        let (mut obstacle, patience) = (Obstacle::default(), Duration::from_secs(1));
        for (key, millis) in [(0, 500), (0, 500), (1, 1_000), (0, 2_000)] {
            obstacle.restart();
            obstacle.note(key);
            tokio::time::advance(Duration::from_millis(millis - 1)).await;
            assert!(obstacle.keeps(1 - key, patience));
            tokio::time::advance(Duration::from_millis(1)).await;
            assert!(obstacle.keeps(key, patience) && !obstacle.keeps(1 - key, patience));
        }
    }
}
