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
//! While the primary cannot be reached, a Sentinel may lower its own epoch sooner. It may not while
//! the primary works, because a restart from a stale configuration looks like a reset.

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
        let is_outdated = |view: &View| {
            view.at.elapsed() >= VIEW_TTL || unreachable_at >= Some(view.at + RESET_AFTER)
        };
        let Some(latest) = self.latest.get_mut(sentinel) else {
            return false;
        };
        let epoch = epoch.unwrap_or_else(|| match latest {
            Some(before) => before.epoch + u64::from(before.primary != primary),
            None => 0,
        });
        // Several Sentinels may share one DNS name. The highest epoch wins.
        if latest
            .as_ref()
            .is_none_or(|before| epoch >= before.epoch || is_outdated(before))
        {
            *latest = Some(View {
                primary,
                epoch,
                at: Instant::now(),
            });
        }
        self.decide()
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
