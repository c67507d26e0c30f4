//! Which server is the primary, by what the Sentinels say.
//!
//! After a failover Sentinels disagree for up to some seconds, and one that is cut off disagrees for as long. Each names the
//! epoch of its configuration together with the primary, and every failover has a greater one. So the greatest epoch counts,
//! whichever Sentinel says it, and old news changes nothing. A Sentinel that does not tell its epoch is given one: it grows each time
//! that this Sentinel names another primary.
//!
//! Epochs can begin again, where all Sentinels are set up again. So what a Sentinel said counts for a while only, and then an
//! older configuration is believed if a majority of the Sentinels names it: fewer may be cut off, together with a primary
//! that has been replaced.

use std::time::Duration;

use redis::ConnectionAddr;
use tokio::time::Instant;

/// What a Sentinel has said counts for this long, unless it says something newer.
const COUNTS_FOR: Duration = Duration::from_secs(30);

/// What all Sentinels of one primary have said, and what follows from it.
#[derive(Default)]
pub(super) struct Opinions {
    /// The latest of each Sentinel.
    heard: Vec<Option<Opinion>>,
    primary: Option<Opinion>,
    /// How often another server has become the primary.
    changes: usize,
}

struct Opinion {
    primary: ConnectionAddr,
    epoch: u64,
    at: Instant,
}

impl Opinions {
    /// Of so many Sentinels, none of which has said anything yet.
    pub(super) fn of(sentinels: usize) -> Self {
        Self { heard: (0..sentinels).map(|_| None).collect(), ..Self::default() }
    }

    pub(super) fn changes(&self) -> usize {
        self.changes
    }

    /// The servers that the present configuration names: several only where Sentinels have different names for one.
    pub(super) fn candidates(&self) -> Vec<ConnectionAddr> {
        let Some(primary) = &self.primary else { return Vec::new() };
        let mut candidates = vec![primary.primary.clone()];
        for opinion in self.heard.iter().flatten().filter(|opinion| opinion.epoch == primary.epoch) {
            if !candidates.contains(&opinion.primary) {
                candidates.push(opinion.primary.clone());
            }
        }
        candidates
    }

    /// A Sentinel names the primary. Whether that makes another server the primary.
    pub(super) fn hear(&mut self, sentinel: usize, primary: ConnectionAddr, epoch: Option<u64>) -> bool {
        let Some(heard) = self.heard.get_mut(sentinel) else { return false };
        let epoch = epoch.unwrap_or_else(|| match heard {
            Some(before) => before.epoch + u64::from(before.primary != primary),
            None => 0,
        });
        // Several Sentinels may answer to one name. The newest of them counts.
        if heard.as_ref().is_none_or(|before| epoch >= before.epoch || before.at.elapsed() >= COUNTS_FOR) {
            *heard = Some(Opinion { primary, epoch, at: Instant::now() });
        }
        self.decide()
    }

    fn decide(&mut self) -> bool {
        let recent = || self.heard.iter().flatten().filter(|opinion| opinion.at.elapsed() < COUNTS_FOR);
        let Some(epoch) = recent().map(|opinion| opinion.epoch).max() else { return false };
        let newest = || recent().filter(|opinion| opinion.epoch == epoch).map(|opinion| &opinion.primary);
        if let Some(present) = &mut self.primary {
            if epoch < present.epoch && recent().count() <= self.heard.len() / 2 {
                return false;
            }
            // Others may have another name for it.
            if newest().any(|primary| *primary == present.primary) {
                present.epoch = epoch;
                return false;
            }
        }
        let votes = |one: &ConnectionAddr| newest().filter(|other| *other == one).count();
        let Some(primary) = newest().max_by_key(|one| votes(one)).cloned() else { return false };
        self.primary = Some(Opinion { primary, epoch, at: Instant::now() });
        self.changes += 1;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Opinions {
        fn primary(&self) -> Option<&ConnectionAddr> {
            self.primary.as_ref().map(|opinion| &opinion.primary)
        }
    }

    fn at(port: u16) -> ConnectionAddr {
        ConnectionAddr::Tcp("redis".to_owned(), port)
    }

    /// Three Sentinels that agree on the first server.
    fn agreed(epoch: Option<u64>) -> Opinions {
        let mut opinions = Opinions::of(3);
        assert!(opinions.hear(0, at(1), epoch));
        assert!(!opinions.hear(1, at(1), epoch) && !opinions.hear(2, at(1), epoch));
        opinions
    }

    /// Promise 11: the first that reports a failover is believed, and those who have not heard of it are not.
    #[tokio::test(start_paused = true)]
    async fn the_newest_configuration_counts() {
        for known in [true, false] {
            let epoch = |epoch: u64| known.then_some(epoch);
            let mut opinions = agreed(epoch(6));
            assert!(opinions.hear(2, at(2), epoch(7)));
            assert!(!opinions.hear(0, at(1), epoch(6)) && !opinions.hear(1, at(1), epoch(6)));
            assert_eq!(opinions.primary(), Some(&at(2)));
            assert!(!opinions.hear(0, at(2), epoch(7)));
            assert_eq!(opinions.candidates(), [at(2)]);
            // Back again.
            assert!(opinions.hear(0, at(1), epoch(8)));
        }
    }

    /// Promise 11: an event has no epoch. It is newer than what the same Sentinel has said, and not than what others say.
    #[tokio::test(start_paused = true)]
    async fn a_late_event_is_old_news() {
        let mut opinions = agreed(Some(6));
        assert!(opinions.hear(0, at(2), None));
        assert!(!opinions.hear(0, at(2), Some(7)));
        assert!(opinions.hear(0, at(1), Some(9)));
        assert!(!opinions.hear(1, at(2), None));
        assert_eq!(opinions.primary(), Some(&at(1)));
    }

    /// Promise 9: where all Sentinels are set up again, they are believed after a while; one that is cut off is not.
    #[tokio::test(start_paused = true)]
    async fn an_older_configuration_needs_a_majority() {
        let mut opinions = agreed(Some(6));
        assert!(!opinions.hear(0, at(2), Some(0)));
        tokio::time::advance(COUNTS_FOR).await;
        assert!(!opinions.hear(0, at(2), Some(0)));
        assert!(opinions.hear(1, at(2), Some(0)));
        assert_eq!(opinions.primary(), Some(&at(2)));
    }

    #[tokio::test(start_paused = true)]
    async fn two_names_of_one_server_are_no_failover() {
        let mut opinions = agreed(Some(6));
        assert!(!opinions.hear(1, at(2), Some(6)) && !opinions.hear(2, at(2), Some(6)));
        assert_eq!(opinions.candidates(), [at(1), at(2)]);
    }

    /// Promise 9, promise 11: of five Sentinels that are set up again it takes three, and the name that most of them say.
    #[tokio::test(start_paused = true)]
    async fn two_of_five_are_no_majority() {
        let mut opinions = Opinions::of(5);
        assert!(opinions.hear(0, at(1), Some(6)));
        tokio::time::advance(COUNTS_FOR).await;
        assert!(!opinions.hear(0, at(2), Some(0)) && !opinions.hear(1, at(2), Some(0)));
        assert!(opinions.hear(2, at(3), Some(0)));
        assert_eq!(opinions.candidates(), [at(2), at(3)]);
    }

    /// Promise 9: the primary has a new address without a failover. The only Sentinel that still answers is believed.
    #[tokio::test(start_paused = true)]
    async fn the_present_configuration_needs_no_majority() {
        let mut opinions = agreed(Some(6));
        tokio::time::advance(COUNTS_FOR).await;
        assert!(opinions.hear(0, at(2), Some(6)));
        assert_eq!(opinions.primary(), Some(&at(2)));
    }
}
