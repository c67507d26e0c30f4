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
