//! The keys of the in-memory backend and their holders.
//!
//! Expiry is lazy: expired holds are removed when their key is accessed, and by a sweep whenever
//! the table has doubled in size.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tokio::time::Instant;

use crate::backend::key_state::{Content, HOLDERS, KeyState};
use crate::backend::{LockTarget, Released};
use crate::types::holder::{Holder, RETAINED};
use crate::types::options::Mode;
use crate::types::renewal::RenewalPlan;
use crate::util::collections::LiveMap;
use crate::util::excerpt;

#[derive(Default)]
pub(super) struct Table {
    pub(super) live: LiveMap<Arc<str>, Holders>,
    /// The last fencing token of each key, and the expiry of that counter.
    pub(super) fences: LiveMap<Arc<str>, (u64, Instant)>,
    /// The size that triggers the next sweep, which removes expired keys that are never accessed
    /// again.
    pub(super) sweep_at: usize,
    /// The empty list of the most recently released key. The next key reuses its allocation.
    spare: Holders,
    /// Whether a caller has started waiting since the last release.
    pub(super) is_watched: bool,
}

/// The holders of one key: one exclusive holder, or any number of readers or permit holders.
#[derive(Default)]
pub(super) struct Holders {
    pub(super) exclusive: bool,
    /// The token and state of each holder.
    pub(super) holds: Vec<(Arc<str>, Hold)>,
}

pub(super) struct Hold {
    pub(super) ttl: Duration,
    pub(super) expires: Instant,
    /// Renewals are computed on read instead of scheduled, so they follow tokio's clock exactly.
    pub(super) renewed: Option<RenewalPlan>,
    /// Whether the key is being retained after its release.
    pub(super) retained: bool,
}

impl Hold {
    fn retained(retention: Duration, now: Instant) -> Self {
        Self {
            ttl: retention,
            expires: now + retention,
            renewed: None,
            retained: true,
        }
    }

    pub(super) fn expires(&self, now: Instant) -> Instant {
        match &self.renewed {
            Some(plan) => self
                .expires
                .max(plan.last_renewal(self.ttl, now) + self.ttl),
            None => self.expires,
        }
    }
}

const FIRST_SWEEP: usize = 64;
/// The largest capacity that is reused, so that the allocation for a burst of readers is freed.
const SPARE_HOLDS: usize = 4;

impl Holders {
    pub(super) fn expire(&mut self, now: Instant) {
        self.holds.retain(|(_, hold)| hold.expires(now) > now);
    }

    pub(super) fn position(&self, token: &str) -> Option<usize> {
        self.holds.iter().position(|(held, _)| **held == *token)
    }

    /// Removes the target's hold, or retains it for `retention`. If the target has no hold, returns
    /// the reason.
    #[inline]
    pub(super) fn release(
        &mut self,
        target: &LockTarget,
        retention: Duration,
        now: Instant,
    ) -> Option<Released> {
        // A token that comes from `inspect` includes the suffix of a retained key.
        let token = target.token.strip_suffix(RETAINED).unwrap_or(&target.token);
        if let Some(index) = self.position(token) {
            if retention.is_zero() {
                self.holds.swap_remove(index);
            } else {
                self.holds[index].1 = Hold::retained(retention, now);
            }
            return None;
        }
        // A missing read lock or permit has expired. Other holders are normal for such a key.
        if target.mode != Mode::Exclusive || self.holds.is_empty() {
            return Some(Released::Expired);
        }
        let holder = self.holds.first().filter(|_| self.exclusive);
        Some(Released::HeldByOther(holder.map(|(token, _)| {
            excerpt::of_value(token.as_bytes(), token.len())
        })))
    }

    pub(super) fn insert(&mut self, target: &LockTarget, now: Instant) {
        self.exclusive = target.mode == Mode::Exclusive;
        let hold = Hold {
            ttl: target.ttl,
            expires: now + target.ttl,
            renewed: None,
            retained: false,
        };
        match self.position(&target.token) {
            Some(index) => self.holds[index].1 = hold,
            None => self.holds.push((Arc::clone(&target.token), hold)),
        }
    }

    /// Returns the content of the key as Redis would report it.
    pub(super) fn found(&self, now: Instant) -> Option<KeyState> {
        let shares = self.holds.iter().map(|(token, hold)| {
            let retained = if hold.retained { RETAINED } else { "" };
            (format!("{token}{retained}"), hold.expires(now) - now)
        });
        let mut shares: Vec<_> = shares.collect();
        let expires_in = Some(shares.iter().map(|(_, left)| *left).max()?);
        let content = match (self.exclusive, shares.len()) {
            (true, _) => Content::Value(shares.pop()?.0),
            (false, count) => {
                shares.sort_by_key(|(_, left)| *left);
                shares.truncate(HOLDERS);
                Content::Shares(count, shares)
            }
        };
        Some(KeyState {
            content,
            expires_in,
        })
    }

    /// Returns the holder if the lock is exclusive.
    pub(super) fn exclusive_holder(&self, now: Instant) -> Option<Holder> {
        let KeyState {
            content: Content::Value(value),
            expires_in,
        } = self.found(now)?
        else {
            return None;
        };
        Some(Holder::new(value, expires_in))
    }

    /// Returns when to retry, or `None` if the target can be granted now.
    pub(super) fn retry_at(&self, target: &LockTarget, now: Instant) -> Option<Instant> {
        if self.holds.is_empty() || self.position(&target.token).is_some() {
            return None;
        }
        let ends = self.holds.iter().map(|(_, hold)| hold.expires(now));
        match target.mode {
            Mode::Exclusive => ends.max(),
            _ if self.exclusive => ends.max(),
            Mode::Shared => None,
            Mode::Permits(most)
                if self.holds.len() < usize::try_from(most).unwrap_or(usize::MAX) =>
            {
                None
            }
            Mode::Permits(_) => ends.min(),
        }
    }
}

impl Table {
    /// Returns the unexpired holders of a key. The list may be empty.
    pub(super) fn get(&mut self, key: &str, now: Instant) -> Option<&mut Holders> {
        let holders = self.live.get_mut(key)?;
        holders.expire(now);
        Some(holders)
    }

    /// Returns the target's hold on a key.
    pub(super) fn hold(
        &mut self,
        key: &str,
        target: &LockTarget,
        now: Instant,
    ) -> Option<&mut Hold> {
        let holders = self.get(key, now)?;
        let index = holders.position(&target.token)?;
        Some(&mut holders.holds[index].1)
    }

    /// Saves the allocation of a released key for reuse.
    #[inline]
    pub(super) fn keep_spare(&mut self, empty: Holders) {
        if empty.holds.capacity() <= SPARE_HOLDS {
            self.spare = empty;
        }
    }

    /// Removes the holds of abandoned acquisitions from the target's keys.
    pub(super) fn remove_abandoned(&mut self, target: &LockTarget, abandoned: &[Arc<str>]) {
        for key in &target.keys {
            if let Some(holders) = self.live.get_mut(key) {
                holders
                    .holds
                    .retain(|(token, _)| !abandoned.contains(token));
            }
        }
    }

    /// Acquires all of the target's keys or none. On failure, returns the index of a held key and
    /// when to retry.
    #[inline]
    pub(super) fn take(
        &mut self,
        target: &LockTarget,
        now: Instant,
    ) -> Result<(), (usize, Instant)> {
        // The common case of one key needs only one lookup.
        if let [key] = &*target.keys {
            let holders = self
                .live
                .entry(Arc::clone(key))
                .or_insert_with(|| std::mem::take(&mut self.spare));
            holders.expire(now);
            if let Some(retry_at) = holders.retry_at(target, now) {
                return Err((0, retry_at));
            }
            holders.insert(target, now);
            return Ok(());
        }
        for (index, key) in target.keys.iter().enumerate() {
            if let Some(retry_at) = self
                .get(key, now)
                .and_then(|holders| holders.retry_at(target, now))
            {
                return Err((index, retry_at));
            }
        }
        for key in &target.keys {
            self.live
                .entry(Arc::clone(key))
                .or_default()
                .insert(target, now);
        }
        Ok(())
    }

    /// Stores a plain target's token as retained, unless its key has a holder.
    pub(super) fn retain_if_free(
        &mut self,
        target: &LockTarget,
        retention: Duration,
        now: Instant,
    ) {
        let holders = self.live.entry(Arc::clone(&target.keys[0])).or_default();
        holders.expire(now);
        if holders.holds.is_empty() {
            holders.exclusive = true;
            let hold = Hold::retained(retention, now);
            holders.holds.push((Arc::clone(&target.token), hold));
        }
    }

    pub(super) fn next_fence(&mut self, key: &Arc<str>, expiry: Duration, now: Instant) -> u64 {
        let micros = SystemTime::now()
            .duration_since(SystemTime::UNIX_EPOCH)
            .unwrap_or_default()
            .as_micros();
        let last = self
            .fences
            .get(key)
            .filter(|(_, until)| *until > now)
            .map_or_default(|(fence, _)| *fence);
        let fence = (last + 1).max(u64::try_from(micros).unwrap_or(u64::MAX));
        self.fences.insert(Arc::clone(key), (fence, now + expiry));
        fence
    }

    pub(super) fn sweep(&mut self, now: Instant) {
        if self.live.len() + self.fences.len() < self.sweep_at.max(FIRST_SWEEP) {
            return;
        }
        self.live.retain(|_, holders| {
            holders.expire(now);
            !holders.holds.is_empty()
        });
        self.fences.retain(|_, (_, until)| *until > now);
        // Doubling the threshold keeps the amortized cost of an insertion constant.
        self.sweep_at = 2 * (self.live.len() + self.fences.len());
        self.live.shrink_to(self.sweep_at);
        self.fences.shrink_to(self.sweep_at);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend::memory::tests::{TTL, target};

    /// The holder's own request succeeds again, because it may be a retry.
    #[test]
    fn exclusive_holder_blocks_every_mode() {
        let mut table = Table::default();
        let now = Instant::now();
        for mode in [Mode::Exclusive, Mode::Shared, Mode::Permits(3)] {
            assert_eq!(
                table.take(&target("key", "holder", Mode::Exclusive), now),
                Ok(())
            );
            assert_eq!(
                table.take(&target("key", "other", mode), now),
                Err((0, now + TTL))
            );
        }
    }

    /// A counter is ahead of the system clock after the clock has been set back.
    #[test]
    fn fencing_tokens_grow_ahead_of_the_clock_until_their_counter_expires() {
        let mut table = Table::default();
        let key = Arc::<str>::from("key");
        let mut now = Instant::now();
        let ahead = u64::MAX / 2;
        table.fences.insert(Arc::clone(&key), (ahead, now + TTL));
        for grants in 1..=3 {
            now += TTL / 2;
            assert_eq!(table.next_fence(&key, TTL, now), ahead + grants);
        }
        assert!(table.next_fence(&key, TTL, now + TTL) < ahead);
    }

    /// Keys and counters that are never accessed again must not accumulate.
    #[test]
    fn expired_entries_are_swept_when_the_table_has_doubled() {
        let mut table = Table::default();
        let mut now = Instant::now();
        let grant = |table: &mut Table, key: u32, ttl, now| {
            let target = LockTarget {
                ttl,
                ..target(&key.to_string(), "token", Mode::Exclusive)
            };
            table.sweep(now);
            table.take(&target, now).unwrap();
            table.next_fence(&target.keys[0], ttl, now);
            table.live.len() + table.fences.len()
        };
        for key in 0..50 {
            grant(&mut table, key, TTL * 1_000, now);
        }
        let mut most = 0;
        for key in 50..300 {
            most = most.max(grant(&mut table, key, TTL, now));
            now += TTL;
        }
        assert_eq!(most, 200);
        assert!(table.live.contains_key("0") && table.fences.contains_key("0"));
    }

    #[test]
    fn only_small_allocations_are_reused() {
        let mut table = Table::default();
        for holders in [1, 1_000] {
            table.keep_spare(Holders {
                exclusive: false,
                holds: Vec::with_capacity(holders),
            });
            assert!((1..=SPARE_HOLDS).contains(&table.spare.holds.capacity()));
        }
    }
}
