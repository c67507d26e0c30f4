//! Describes the holder of a lock by parsing the value of its key.

use std::fmt;
use std::time::{Duration, SystemTime};

use uuid::{Builder, Uuid, Version};

use crate::util::excerpt;

/// The suffix of a value whose lock is retained after its work has finished.
pub(crate) const RETAINED: &str = " kept";
/// Separates the token from the number of permits in the value of a semaphore holder.
const OF: &str = " of ";
/// Follows the token in a key that is reserved for a waiter. The mode and the number of keys come
/// after it.
pub(crate) const RESERVED: &str = " reserved ";

/// Returns the token of a value that may be a reservation.
pub(crate) fn without_reservation(value: &str) -> &str {
    value
        .rsplit_once(RESERVED)
        .map_or(value, |(token, _)| token)
}

/// The holder of a lock, as recorded in Redis.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct Holder {
    value: Box<str>,
    expires_in: Option<Duration>,
    /// Whether `value` is the Redis type of a key that is not a lock.
    is_type: bool,
}

/// The parts of a value written by this crate.
struct Parts<'a> {
    token: &'a str,
    uuid: Uuid,
    /// The byte offset of the UUID in the token.
    uuid_at: usize,
    permits: Option<u32>,
    is_kept: bool,
}

const UUID_CHARS: usize = 36;

/// Builds the UUID of a token from random bytes. It uses version 8, which allows a custom layout:
///
/// | Bits | Content |
/// |---|---|
/// | first 32 | the manager's client id, by which queued waiters identify the holder's process; random if it has none |
/// | next 28, around the version | the Unix time in seconds, modulo 2^28 (8.5 years) |
/// | remaining 62 | random |
///
/// Two tokens collide only if the same manager created them in the same second with the same 62
/// random bits. Version 7 is not usable because its timestamp occupies the position of the client
/// id.
pub(crate) fn uuid(random: [u8; 16], client_id: Option<u32>, now: SystemTime) -> Uuid {
    let mut bits = u128::from_be_bytes(random);
    if let Some(client_id) = client_id {
        bits = bits << 32 >> 32 | u128::from(client_id) << 96;
    }
    let time = seconds(now);
    bits = bits & !(0xffff_0fff << 64) | (time >> 12) << 80 | (time & 0xfff) << 64;
    Builder::from_custom_bytes(bits.to_be_bytes()).into_uuid()
}

/// Returns the age of a token's UUID, or zero if the local clock is behind the clock that created
/// it.
fn age(id: Uuid, now: SystemTime) -> Duration {
    let bits = id.as_u128();
    let made = (bits >> 80 & 0xffff) << 12 | bits >> 64 & 0xfff;
    let ago = (seconds(now) + TIMESTAMP_PERIOD - made) % TIMESTAMP_PERIOD;
    let ago = if ago < TIMESTAMP_PERIOD / 2 { ago } else { 0 };
    Duration::from_secs(u64::try_from(ago).unwrap_or(0))
}

/// The number of seconds after which the timestamp in a token wraps around.
const TIMESTAMP_PERIOD: u128 = 1 << 28;

fn seconds(now: SystemTime) -> u128 {
    u128::from(
        now.duration_since(SystemTime::UNIX_EPOCH)
            .unwrap_or_default()
            .as_secs(),
    ) % TIMESTAMP_PERIOD
}

/// The number of bytes of a value that the scripts return and that are shown. Longer values are
/// truncated.
///
/// Values written by this crate are always shorter, because owner and tag have at most 128
/// characters each.
pub(crate) const LONGEST: usize = 2048;

impl Holder {
    pub(crate) fn new(value: impl Into<Box<str>>, expires_in: Option<Duration>) -> Self {
        Self {
            value: value.into(),
            expires_in,
            is_type: false,
        }
    }

    /// Creates a holder that has released its lock, whose key is retained for `left`.
    pub(crate) fn retained(token: &str, left: Duration) -> Self {
        Self::new(format!("{token}{RETAINED}"), Some(left))
    }

    /// Describes a key of the Redis type `name`, which blocks a lock without being one.
    pub(crate) fn of_type(name: impl Into<Box<str>>, expires_in: Option<Duration>) -> Self {
        Self {
            is_type: true,
            ..Self::new(name, expires_in)
        }
    }

    /// Creates a holder from a value of `length` bytes, given at least its first [`LONGEST`] bytes.
    pub(crate) fn of_value(beginning: &[u8], length: usize, expires_in: Option<Duration>) -> Self {
        Self::new(shown(beginning, length), expires_in)
    }

    /// Returns this holder as it will be after `by`, or `None` if its lease may have expired by
    /// then.
    pub(crate) fn later(&self, by: Duration) -> Option<Self> {
        let expires_in = match self.expires_in {
            Some(left) => Some(left.checked_sub(by).filter(|left| !left.is_zero())?),
            None => None,
        };
        Some(Self {
            expires_in,
            ..self.clone()
        })
    }

    /// Parses the value. Returns `None` if this crate did not write it.
    fn parts(&self) -> Option<Parts<'_>> {
        let value = without_reservation(&self.value);
        let (rest, is_kept) = value
            .strip_suffix(RETAINED)
            .map_or((value, false), |rest| (rest, true));
        let of_several = rest
            .rsplit_once(OF)
            .and_then(|(token, most)| Some((token, most.parse().ok()?)));
        let (token, permits) = of_several.map_or((rest, None), |(token, most)| (token, Some(most)));
        let mut at = 0;
        for part in token.split(':') {
            if part.len() == UUID_CHARS
                && let Ok(uuid) = Uuid::try_parse(part)
                && uuid.get_version() == Some(Version::Custom)
            {
                return Some(Parts {
                    token,
                    uuid,
                    uuid_at: at,
                    permits,
                    is_kept,
                });
            }
            at += part.len() + 1;
        }
        None
    }

    /// Returns the holder's token, in the form `[owner:]uuid[:tag]`.
    ///
    /// For another client's lock this is the value of the key, truncated if it is long.
    #[must_use]
    pub fn token(&self) -> &str {
        self.parts().map_or(&self.value, |parts| parts.token)
    }

    /// Returns the [`owner`](crate::LockManagerBuilder::owner) of the holder's manager, if it has
    /// one.
    #[must_use]
    pub fn owner(&self) -> Option<&str> {
        let Parts { token, uuid_at, .. } = self.parts()?;
        token.get(..uuid_at.checked_sub(1)?)
    }

    /// Returns the `tag` of the acquisition, if it has one.
    #[must_use]
    pub fn tag(&self) -> Option<&str> {
        let Parts { token, uuid_at, .. } = self.parts()?;
        token.get(uuid_at + UUID_CHARS + 1..)
    }

    /// Returns `true` if the holder has finished and its key is only retained.
    ///
    /// `hold_after_ok` retains a key after a success, and `hold_at_least` after any outcome.
    #[must_use]
    #[doc(alias = "retained")]
    pub fn is_kept(&self) -> bool {
        self.parts().is_some_and(|parts| parts.is_kept)
    }

    /// Returns how long ago the holder first requested the lock, in whole seconds, or `None` for
    /// another client.
    ///
    /// This includes any time spent waiting, so it is an upper bound on how long the lock has been
    /// held. It compares a timestamp in the token with the local clock, so clock skew between
    /// machines affects it.
    #[must_use]
    #[doc(alias = "age")]
    pub fn asked_ago(&self) -> Option<Duration> {
        self.parts().map(|parts| age(parts.uuid, SystemTime::now()))
    }

    /// Returns the remaining time of the holder's lease, if it is known.
    ///
    /// The holder may release the lock sooner or renew it for longer.
    #[must_use]
    pub fn expires_in(&self) -> Option<Duration> {
        self.expires_in
    }

    /// Returns `true` if this crate wrote the value.
    pub(crate) fn is_ours(&self) -> bool {
        self.parts().is_some()
    }

    /// Returns `true` if the value stands for a waiter to which the lock is due, and not for a
    /// holder.
    pub(crate) fn is_reservation(&self) -> bool {
        self.is_ours() && without_reservation(&self.value).len() < self.value.len()
    }

    /// Returns `false` if the key has a Redis type that no lock uses.
    pub(crate) fn is_lock(&self) -> bool {
        !self.is_type
    }

    /// Describes the key if it is not a lock and may therefore block callers indefinitely.
    pub(crate) fn obstacle(&self) -> Option<String> {
        let stays = if self.expires_in.is_some() {
            ""
        } else {
            ", and blocks callers until it is deleted"
        };
        if self.is_type {
            return Some(format!(
                "the key holds a {}, which is not a lock{stays}",
                self.value
            ));
        }
        let is_endless = self.expires_in.is_none() && !self.is_ours();
        is_endless.then(|| {
            format!(
                "the key holds a value without an expiry, which this crate did not write{stays}"
            )
        })
    }

    /// Returns the number of permits, if the holder has a semaphore permit.
    pub(crate) fn permits(&self) -> Option<u32> {
        self.parts()?.permits
    }

    /// Returns the value as it is stored in Redis.
    pub(crate) fn value(&self) -> &str {
        &self.value
    }
}

/// Renders a value of `length` bytes, given at least its first [`LONGEST`] bytes. A value that is
/// too long or not UTF-8 is shown as an excerpt.
pub(crate) fn shown(beginning: &[u8], length: usize) -> String {
    match std::str::from_utf8(beginning) {
        Ok(value) if beginning.len() == length && length <= LONGEST => value.to_owned(),
        _ => excerpt::of_value(beginning, length),
    }
}

/// Returns the value that is stored for the holder of one of `most` permits.
pub(crate) fn with_permits(token: &str, most: u32) -> String {
    format!("{token}{OF}{most}")
}

impl fmt::Debug for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Holder")
            .field("token", &self.token())
            .field("is_kept", &self.is_kept())
            .field("expires_in", &self.expires_in)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: &str = "018f4f3a-7c1e-8b6a-9d3e-2f1a0b9c8d7e";

    #[test]
    fn a_token_records_its_creation_time() {
        let at = |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        for random in [[0; 16], [0xff; 16]] {
            for made in [0, 1, 4_095, 4_096, 1_797_542_400, (1 << 28) - 1, 1 << 28] {
                let id = uuid(random, Some(0x018f_4f3a), at(made));
                assert!(
                    id.to_string().starts_with("018f4f3a-")
                        && id.get_version() == Some(Version::Custom)
                );
                for later in [0, 1, 4_096, 100_000_000] {
                    assert_eq!(
                        age(id, at(made + later)),
                        Duration::from_secs(later),
                        "{id}"
                    );
                }
                assert_eq!(
                    age(id, at(made + (1 << 27))),
                    Duration::ZERO,
                    "behind by half a period"
                );
                assert_eq!(
                    age(id, at(made.saturating_sub(5))),
                    Duration::ZERO,
                    "a clock that is behind"
                );
            }
        }
        let [none, all] =
            [[0; 16], [0xff; 16]].map(|random| uuid(random, Some(7), at(1)).as_u128());
        assert_eq!((none ^ all).count_ones(), 62, "the number of random bits");
    }

    #[test]
    fn parses_values_written_by_this_crate() {
        let holder = |value: &str| Holder::new(value, None);
        for (value, owner, tag, permits, is_kept) in [
            (ID.to_owned(), None, None, None, false),
            (
                format!("orders-7f9c:{ID}"),
                Some("orders-7f9c"),
                None,
                None,
                false,
            ),
            (
                format!("orders:7f9c:{ID}:trace:1"),
                Some("orders:7f9c"),
                Some("trace:1"),
                None,
                false,
            ),
            (format!("{ID}:t of 3"), None, Some("t"), Some(3), false),
            (format!("{ID} kept"), None, None, None, true),
            (
                format!("o:{ID}:t of 3 kept"),
                Some("o"),
                Some("t"),
                Some(3),
                true,
            ),
        ] {
            let holder = holder(&value);
            assert_eq!((holder.owner(), holder.tag()), (owner, tag), "{value}");
            assert_eq!(
                (holder.permits(), holder.is_kept(), holder.is_ours()),
                (permits, is_kept, true)
            );
            assert!(value.starts_with(holder.token()) && !holder.token().contains(' '));
        }
    }

    #[test]
    fn a_value_of_another_client_is_its_token() {
        let random = "018f4f3a-7c1e-4b6a-9d3e-2f1a0b9c8d7e";
        for value in [
            "",
            "1",
            "worker 7 kept",
            "a of 3",
            random,
            "018f4f3a7c1e8b6a9d3e2f1a0b9c8d7e",
        ] {
            let holder = Holder::new(value, None);
            assert_eq!(
                (holder.token(), holder.owner(), holder.tag()),
                (value, None, None)
            );
            assert!(!holder.is_kept() && !holder.is_ours() && holder.permits().is_none());
        }
    }

    #[test]
    fn only_a_holder_of_this_crate_has_an_age() {
        let hour = Duration::from_secs(3_600);
        let id = uuid([0; 16], None, SystemTime::now() - hour);
        let ago = Holder::new(id.to_string(), None).asked_ago().unwrap();
        assert!((hour..hour * 2).contains(&ago), "{ago:?}");
        assert_eq!(Holder::new("another", None).asked_ago(), None);
    }

    #[test]
    fn a_holder_is_remembered_until_its_lease_may_have_ended() {
        let seconds = Duration::from_secs;
        let later = |left, by| {
            Holder::new(ID, left)
                .later(seconds(by))
                .map(|holder| holder.expires_in())
        };
        assert_eq!(
            [2, 3, 4].map(|by| later(Some(seconds(3)), by)),
            [Some(Some(seconds(1))), None, None]
        );
        assert_eq!(later(None, 4), Some(None));
    }

    #[test]
    fn a_truncated_value_is_marked_as_truncated() {
        assert_eq!(shown(&[b'x'; LONGEST], LONGEST), "x".repeat(LONGEST));
        for known in [LONGEST, LONGEST + 1] {
            let text = shown(&vec![b'x'; known], LONGEST + 1);
            assert!(text.ends_with("… (the beginning of 2049 bytes)"), "{text}");
        }
    }
}
