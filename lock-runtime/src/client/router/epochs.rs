//! Decides which server is the primary when Sentinels disagree.
//!
//! Sentinels disagree for some seconds after a failover, and for as long as one is partitioned.
//! Every failover increases the configuration epoch, so the view with the highest epoch wins. A
//! Sentinel that does not report its epoch is assigned one, which increases whenever it names
//! another primary.
//!
//! Epochs restart if all Sentinels are reinstalled or reset. So a view expires, and a lower epoch is
//! then accepted if a majority of the Sentinels is reporting. A minority could be partitioned
//! together with a replaced primary.
//!
//! A restart from a stale configuration looks like a reset. So a reset is accepted sooner only while
//! the primary cannot be reached, and if a majority of the Sentinels have each lowered their epoch.

use std::time::Duration;

use redis::ConnectionAddr;
use tokio::time::Instant;

const VIEW_TTL: Duration = Duration::from_secs(30);
/// How long after a view the primary must be unreachable for a lower epoch to replace that view. A
/// reply that a failover has overtaken arrives sooner.
const RESET_AFTER: Duration = Duration::from_millis(500);

/// What the Sentinels of one primary have reported.
#[derive(Default)]
pub(crate) struct Views {
    /// The latest view of each Sentinel.
    latest: Vec<Option<View>>,
    primary: Option<View>,
    /// How many times the primary has changed.
    changes: usize,
    /// The view with a lower epoch that each Sentinel has reported since its latest one.
    lowered: Vec<Option<View>>,
    /// When the primary was last found unreachable, unless it has been reached since.
    unreachable_at: Option<Instant>,
}

struct View {
    primary: ConnectionAddr,
    epoch: u64,
    at: Instant,
}

impl Views {
    pub(crate) fn of(sentinels: usize) -> Self {
        Self {
            latest: (0..sentinels).map(|_| None).collect(),
            lowered: (0..sentinels).map(|_| None).collect(),
            ..Self::default()
        }
    }

    pub(crate) fn changes(&self) -> usize {
        self.changes
    }

    /// Returns the primary's addresses. There are several only if Sentinels have different names
    /// for it.
    pub(crate) fn candidates(&self) -> Vec<ConnectionAddr> {
        let Some(primary) = &self.primary else {
            return Vec::new();
        };
        let mut candidates = vec![primary.primary.clone()];
        for view in self
            .latest
            .iter()
            .flatten()
            .filter(|view| view.epoch == primary.epoch)
        {
            if !candidates.contains(&view.primary) {
                candidates.push(view.primary.clone());
            }
        }
        candidates
    }

    /// Records whether a connection to the primary could be opened.
    pub(crate) fn note_reachable(&mut self, is_reachable: bool) {
        self.unreachable_at = (!is_reachable).then(Instant::now);
        if is_reachable {
            self.lowered.fill_with(|| None);
        }
    }

    /// Records a Sentinel's view. Returns `true` if the primary has changed.
    pub(crate) fn observe(
        &mut self,
        sentinel: usize,
        primary: ConnectionAddr,
        epoch: Option<u64>,
    ) -> bool {
        // A single name may lead to another Sentinel each time, whose lower epoch is not a reset.
        let unreachable_at = self.unreachable_at.filter(|_| self.latest.len() > 1);
        let Some(latest) = self.latest.get_mut(sentinel) else {
            return false;
        };
        let epoch = epoch.unwrap_or_else(|| match latest {
            Some(before) => before.epoch + u64::from(before.primary != primary),
            None => 0,
        });
        let view = Some(View {
            primary,
            epoch,
            at: Instant::now(),
        });
        // Several Sentinels may share one DNS name. The highest epoch wins.
        match latest {
            Some(before) if epoch < before.epoch && before.at.elapsed() < VIEW_TTL => {
                if unreachable_at >= Some(before.at + RESET_AFTER) {
                    self.lowered[sentinel] = view;
                    self.accept_reset();
                }
            }
            _ => (*latest, self.lowered[sentinel]) = (view, None),
        }
        self.decide()
    }

    /// Replaces the views that a majority has lowered, once no Sentinel vouches for the old epoch.
    fn accept_reset(&mut self) {
        let Some(current) = &self.primary else {
            return;
        };
        let vouches = |view: &View| view.epoch >= current.epoch && view.at.elapsed() < VIEW_TTL;
        let mut views = self.latest.iter().zip(&self.lowered);
        if self.lowered.iter().flatten().count() > self.latest.len() / 2
            && views.all(|(view, lowered)| lowered.is_some() || !view.as_ref().is_some_and(vouches))
        {
            for (view, lowered) in self.latest.iter_mut().zip(&mut self.lowered) {
                *view = lowered.take().or(view.take());
            }
        }
    }

    fn decide(&mut self) -> bool {
        let recent = || {
            self.latest
                .iter()
                .flatten()
                .filter(|view| view.at.elapsed() < VIEW_TTL)
        };
        let Some(epoch) = recent().map(|view| view.epoch).max() else {
            return false;
        };
        let newest = || {
            recent()
                .filter(|view| view.epoch == epoch)
                .map(|view| &view.primary)
        };
        if let Some(current) = &mut self.primary {
            if epoch < current.epoch && recent().count() <= self.latest.len() / 2 {
                return false;
            }
            // Other Sentinels may have another name for the same server.
            if newest().any(|primary| *primary == current.primary) {
                current.epoch = epoch;
                return false;
            }
        }
        let votes = |one: &ConnectionAddr| newest().filter(|other| *other == one).count();
        let Some(primary) = newest().max_by_key(|one| votes(one)).cloned() else {
            return false;
        };
        self.primary = Some(View {
            primary,
            epoch,
            at: Instant::now(),
        });
        self.changes += 1;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Views {
        fn primary(&self) -> Option<&ConnectionAddr> {
            self.primary.as_ref().map(|view| &view.primary)
        }
    }

    fn at(port: u16) -> ConnectionAddr {
        ConnectionAddr::Tcp("redis".to_owned(), port)
    }

    fn agreed(epoch: Option<u64>) -> Views {
        let mut views = Views::of(3);
        assert!(views.observe(0, at(1), epoch));
        assert!(!views.observe(1, at(1), epoch) && !views.observe(2, at(1), epoch));
        views
    }

    #[tokio::test(start_paused = true)]
    async fn highest_epoch_wins() {
        for known in [true, false] {
            let epoch = |epoch: u64| known.then_some(epoch);
            let mut views = agreed(epoch(6));
            assert!(views.observe(2, at(2), epoch(7)));
            assert!(!views.observe(0, at(1), epoch(6)) && !views.observe(1, at(1), epoch(6)));
            assert_eq!(views.primary(), Some(&at(2)));
            assert!(!views.observe(0, at(2), epoch(7)));
            assert_eq!(views.candidates(), [at(2)]);
            assert!(views.observe(0, at(1), epoch(8)));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn late_event_is_ignored() {
        let mut views = agreed(Some(6));
        assert!(views.observe(0, at(2), None));
        assert!(!views.observe(0, at(2), Some(7)));
        assert!(views.observe(0, at(1), Some(9)));
        assert!(!views.observe(1, at(2), None));
        assert_eq!(views.primary(), Some(&at(1)));
    }

    #[tokio::test(start_paused = true)]
    async fn lower_epoch_needs_a_majority() {
        let mut views = agreed(Some(6));
        assert!(!views.observe(0, at(2), Some(0)));
        tokio::time::advance(VIEW_TTL).await;
        assert!(!views.observe(0, at(2), Some(0)));
        assert!(views.observe(1, at(2), Some(0)));
        assert_eq!(views.primary(), Some(&at(2)));
    }

    /// Returns views whose primary is still unreachable when a lower epoch can count as a reset.
    async fn with_lost_primary(mut views: Views) -> Views {
        tokio::time::advance(RESET_AFTER).await;
        views.note_reachable(false);
        views
    }

    #[tokio::test(start_paused = true)]
    async fn reset_is_accepted_when_every_recent_view_is_lower() {
        let mut views = with_lost_primary(agreed(Some(6))).await;
        assert!(!views.observe(0, at(2), Some(0)) && !views.observe(1, at(2), Some(0)));
        assert!(views.observe(2, at(2), Some(0)));
    }

    /// The other two never learned of the failover, so all three now name the replaced primary.
    #[tokio::test(start_paused = true)]
    async fn stale_restart_of_the_only_informed_sentinel_is_not_a_reset() {
        let mut views = agreed(Some(6));
        assert!(views.observe(0, at(2), Some(7)));
        let mut views = with_lost_primary(views).await;
        assert!((0..3).all(|sentinel| !views.observe(sentinel, at(1), Some(6))));
    }

    #[tokio::test(start_paused = true)]
    async fn reset_is_not_assumed_once_the_primary_is_back() {
        let mut views = with_lost_primary(agreed(Some(6))).await;
        views.note_reachable(true);
        assert!((0..3).all(|sentinel| !views.observe(sentinel, at(2), Some(0))));
    }

    #[tokio::test(start_paused = true)]
    async fn reset_is_not_assumed_behind_a_single_name() {
        let mut views = Views::of(1);
        assert!(views.observe(0, at(1), Some(6)));
        assert!(!with_lost_primary(views).await.observe(0, at(2), Some(0)));
    }

    #[tokio::test(start_paused = true)]
    async fn overtaken_reply_is_not_a_reset() {
        let mut views = agreed(Some(6));
        assert!(views.observe(0, at(2), None));
        views.note_reachable(false);
        assert!(!views.observe(0, at(1), Some(6)));
    }

    #[tokio::test(start_paused = true)]
    async fn two_names_of_one_server_are_not_a_failover() {
        let mut views = agreed(Some(6));
        assert!(!views.observe(1, at(2), Some(6)) && !views.observe(2, at(2), Some(6)));
        assert_eq!(views.candidates(), [at(1), at(2)]);
    }

    #[tokio::test(start_paused = true)]
    async fn two_of_five_are_not_a_majority() {
        let mut views = Views::of(5);
        assert!(views.observe(0, at(1), Some(6)));
        tokio::time::advance(VIEW_TTL).await;
        assert!(!views.observe(0, at(2), Some(0)) && !views.observe(1, at(2), Some(0)));
        assert!(views.observe(2, at(3), Some(0)));
        assert_eq!(views.candidates(), [at(2), at(3)]);
    }

    #[tokio::test(start_paused = true)]
    async fn current_epoch_needs_no_majority() {
        let mut views = agreed(Some(6));
        tokio::time::advance(VIEW_TTL).await;
        assert!(views.observe(0, at(2), Some(6)));
        assert_eq!(views.primary(), Some(&at(2)));
    }
}
