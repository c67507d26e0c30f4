//! Who holds a lock, as far as the value of its key tells.

use std::fmt;
use std::time::{Duration, SystemTime};

use uuid::{Builder, Uuid, Version};

use crate::excerpt;

/// What stands behind the token of a lock that is kept after its work.
pub(crate) const KEPT: &str = " kept";
/// What stands between the token of one of several permits and their number.
const OF: &str = " of ";

/// Who holds a lock, as far as its key tells.
#[derive(Clone, PartialEq, Eq)]
pub struct Holder {
    value: Box<str>,
    expires_in: Option<Duration>,
    /// The value is the name of a type: the key is no string, and no lock.
    is_type: bool,
}

/// The parts of a value that this crate has written.
struct Parts<'a> {
    token: &'a str,
    uuid: Uuid,
    /// Where it begins in the token.
    uuid_at: usize,
    permits: Option<u32>,
    is_kept: bool,
}

const UUID_CHARS: usize = 36;

/// The UUID of a token, made of random bytes. It is one of version 8, which is for layouts of one's own:
///
/// | Bits | Hold |
/// |---|---|
/// | the first 32 | the *mark* of its manager where processes take turns: those who wait find the holder by it. Otherwise random ones |
/// | the next 28, around the version | the time in seconds, without its higher bits: it comes round after 8.5 years |
/// | the other 62 | random ones |
///
/// So two tokens are only equal if the same manager has made them in the same second, and 62 random bits are equal. Version 7
/// would have its time where the mark has to stand.
pub(crate) fn uuid(random: [u8; 16], mark: Option<u32>, now: SystemTime) -> Uuid {
    let mut bits = u128::from_be_bytes(random);
    if let Some(mark) = mark {
        bits = bits << 32 >> 32 | u128::from(mark) << 96;
    }
    let time = seconds(now);
    bits = bits & !(0xffff_0fff << 64) | (time >> 12) << 80 | (time & 0xfff) << 64;
    Builder::from_custom_bytes(bits.to_be_bytes()).into_uuid()
}

/// How long before `now` it was made. A clock that is behind that of the maker gives zero.
fn age(id: Uuid, now: SystemTime) -> Duration {
    let bits = id.as_u128();
    let made = (bits >> 80 & 0xffff) << 12 | bits >> 64 & 0xfff;
    let ago = (seconds(now) + ROUND - made) % ROUND;
    let ago = if ago < ROUND / 2 { ago } else { 0 };
    Duration::from_secs(u64::try_from(ago).unwrap_or(0))
}

/// After so many seconds the time in a token comes round.
const ROUND: u128 = 1 << 28;

fn seconds(now: SystemTime) -> u128 {
    u128::from(now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs()) % ROUND
}

/// No value that this crate writes has as many bytes: owner and tag have 128 characters at most. Of longer ones, the beginning is
/// shown. The scripts that name a holder send as many.
pub(crate) const LONGEST: usize = 2048;

impl Holder {
    pub(crate) fn new(value: impl Into<Box<str>>, expires_in: Option<Duration>) -> Self {
        Self { value: value.into(), expires_in, is_type: false }
    }

    /// One that has released, and whose key stays for this time.
    pub(crate) fn kept(token: &str, left: Duration) -> Self {
        Self::new(format!("{token}{KEPT}"), Some(left))
    }

    /// What is in the way of a lock without being one: a key of this type.
    pub(crate) fn of_type(name: impl Into<Box<str>>, expires_in: Option<Duration>) -> Self {
        Self { is_type: true, ..Self::new(name, expires_in) }
    }

    /// From the beginning of a value that has this many bytes, of which at least the first [`LONGEST`] are here.
    pub(crate) fn of_value(beginning: &[u8], length: usize, expires_in: Option<Duration>) -> Self {
        Self::new(shown(beginning, length), expires_in)
    }

    /// The same so much later; none if its lease may have ended by then.
    pub(crate) fn later(&self, by: Duration) -> Option<Self> {
        let expires_in = match self.expires_in {
            Some(left) => Some(left.checked_sub(by).filter(|left| !left.is_zero())?),
            None => None,
        };
        Some(Self { expires_in, ..self.clone() })
    }

    /// The value of the key without what is behind the token, as far as this crate has written it.
    fn parts(&self) -> Option<Parts<'_>> {
        let (rest, is_kept) =
            self.value.strip_suffix(KEPT).map_or((&*self.value, false), |rest| (rest, true));
        let of_several = rest.rsplit_once(OF).and_then(|(token, most)| Some((token, most.parse().ok()?)));
        let (token, permits) = of_several.map_or((rest, None), |(token, most)| (token, Some(most)));
        let mut at = 0;
        for part in token.split(':') {
            if part.len() == UUID_CHARS
                && let Ok(uuid) = Uuid::try_parse(part)
                && uuid.get_version() == Some(Version::Custom)
            {
                return Some(Parts { token, uuid, uuid_at: at, permits, is_kept });
            }
            at += part.len() + 1;
        }
        None
    }

    /// Its token: `[owner:]uuid[:tag]`, or what another client has written. Of a long value the beginning.
    #[must_use]
    pub fn token(&self) -> &str {
        self.parts().map_or(&self.value, |parts| parts.token)
    }

    /// The [`owner`](crate::LockManagerBuilder::owner) that its manager was given.
    #[must_use]
    pub fn owner(&self) -> Option<&str> {
        let Parts { token, uuid_at, .. } = self.parts()?;
        token.get(..uuid_at.checked_sub(1)?)
    }

    /// The `tag` of its acquisition.
    #[must_use]
    pub fn tag(&self) -> Option<&str> {
        let Parts { token, uuid_at, .. } = self.parts()?;
        token.get(uuid_at + UUID_CHARS + 1..)
    }

    /// Whether its work has ended, and the key stays on purpose: after a success with `hold_after_ok`, however it ended with
    /// `hold_at_least`.
    #[must_use]
    pub fn is_kept(&self) -> bool {
        self.parts().is_some_and(|parts| parts.is_kept)
    }

    /// How long ago it began to ask for the lock, in whole seconds: its token says so. So it has held the lock at most for so long,
    /// and for less if it has waited. By the clocks of its machine and of this one. `None` of other clients.
    #[must_use]
    pub fn asked_ago(&self) -> Option<Duration> {
        self.parts().map(|parts| age(parts.uuid, SystemTime::now()))
    }

    /// How long its lease still lasts, where that is known. One that is done sooner releases sooner; one that renews holds
    /// longer.
    #[must_use]
    pub fn expires_in(&self) -> Option<Duration> {
        self.expires_in
    }

    /// Whether it is a lock of this crate.
    pub(crate) fn is_ours(&self) -> bool {
        self.parts().is_some()
    }

    /// Whether it is a lock, as far as can be seen.
    pub(crate) fn is_lock(&self) -> bool {
        !self.is_type
    }

    /// What is wrong with it, if no lock of this crate can stand there like that. It may never end.
    pub(crate) fn obstacle(&self) -> Option<String> {
        let stays = if self.expires_in.is_some() { "" } else { ", and stays until it is deleted" };
        if self.is_type {
            return Some(format!("at its key stands a {}, which is no lock{stays}", self.value));
        }
        let is_endless = self.expires_in.is_none() && !self.is_ours();
        is_endless.then(|| {
            format!("at its key stands a value without an expiry, which is no lock of this crate{stays}")
        })
    }

    /// How many can hold the key together with it.
    pub(crate) fn permits(&self) -> Option<u32> {
        self.parts()?.permits
    }

    /// What stands in the store.
    pub(crate) fn value(&self) -> &str {
        &self.value
    }
}

/// A value of this many bytes, of which at least the first [`LONGEST`] are here: whole if this crate can have written it, else in
/// part.
pub(crate) fn shown(beginning: &[u8], length: usize) -> String {
    match std::str::from_utf8(beginning) {
        Ok(value) if beginning.len() == length && length <= LONGEST => value.to_owned(),
        _ => excerpt::of_value(beginning, length),
    }
}

/// The value of a key that one of several permits holds.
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
    fn a_token_says_when_it_was_made() {
        let at = |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        for random in [[0; 16], [0xff; 16]] {
            for made in [0, 1, 4_095, 4_096, 1_797_542_400, (1 << 28) - 1, 1 << 28] {
                let id = uuid(random, Some(0x018f_4f3a), at(made));
                assert!(id.to_string().starts_with("018f4f3a-") && id.get_version() == Some(Version::Custom));
                for later in [0, 1, 4_096, 100_000_000] {
                    assert_eq!(age(id, at(made + later)), Duration::from_secs(later), "{id}");
                }
                assert_eq!(age(id, at(made + (1 << 27))), Duration::ZERO, "behind by half a round");
                assert_eq!(age(id, at(made.saturating_sub(5))), Duration::ZERO, "a clock that is behind");
            }
        }
        let [none, all] = [[0; 16], [0xff; 16]].map(|random| uuid(random, Some(7), at(1)).as_u128());
        assert_eq!((none ^ all).count_ones(), 62, "so many are random");
    }

    #[test]
    fn a_value_of_this_crate_is_read() {
        let holder = |value: &str| Holder::new(value, None);
        for (value, owner, tag, permits, is_kept) in [
            (ID.to_owned(), None, None, None, false),
            (format!("orders-7f9c:{ID}"), Some("orders-7f9c"), None, None, false),
            (format!("orders:7f9c:{ID}:trace:1"), Some("orders:7f9c"), Some("trace:1"), None, false),
            (format!("{ID}:t of 3"), None, Some("t"), Some(3), false),
            (format!("{ID} kept"), None, None, None, true),
            (format!("o:{ID}:t of 3 kept"), Some("o"), Some("t"), Some(3), true),
        ] {
            let holder = holder(&value);
            assert_eq!((holder.owner(), holder.tag()), (owner, tag), "{value}");
            assert_eq!((holder.permits(), holder.is_kept(), holder.is_ours()), (permits, is_kept, true));
            assert!(value.starts_with(holder.token()) && !holder.token().contains(' '));
        }
    }

    #[test]
    fn a_value_of_another_client_is_its_token() {
        let random = "018f4f3a-7c1e-4b6a-9d3e-2f1a0b9c8d7e";
        for value in ["", "1", "worker 7 kept", "a of 3", random, "018f4f3a7c1e8b6a9d3e2f1a0b9c8d7e"] {
            let holder = Holder::new(value, None);
            assert_eq!((holder.token(), holder.owner(), holder.tag()), (value, None, None));
            assert!(!holder.is_kept() && !holder.is_ours() && holder.permits().is_none());
        }
    }

    /// Promise 4.
    #[test]
    fn only_a_holder_of_this_crate_has_an_age() {
        let hour = Duration::from_secs(3_600);
        let id = uuid([0; 16], None, SystemTime::now() - hour);
        let ago = Holder::new(id.to_string(), None).asked_ago().unwrap();
        assert!((hour..hour * 2).contains(&ago), "{ago:?}");
        assert_eq!(Holder::new("another", None).asked_ago(), None);
    }

    /// Promise 4.
    #[test]
    fn a_holder_is_remembered_until_its_lease_may_have_ended() {
        let seconds = Duration::from_secs;
        let later = |left, by| Holder::new(ID, left).later(seconds(by)).map(|holder| holder.expires_in());
        assert_eq!([2, 3, 4].map(|by| later(Some(seconds(3)), by)), [Some(Some(seconds(1))), None, None]);
        assert_eq!(later(None, 4), Some(None));
    }

    /// Promise 4, promise 5.
    #[test]
    fn a_value_is_shown_whole_or_says_that_it_is_not() {
        assert_eq!(shown(&[b'x'; LONGEST], LONGEST), "x".repeat(LONGEST));
        for known in [LONGEST, LONGEST + 1] {
            let text = shown(&vec![b'x'; known], LONGEST + 1);
            assert!(text.ends_with("… (the beginning of 2049 bytes)"), "{text}");
        }
    }
}
