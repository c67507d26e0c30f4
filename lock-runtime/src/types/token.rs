//! Tokens, which identify one acquisition uniquely.

use std::sync::Arc;
use std::time::SystemTime;

use uuid::Uuid;
use uuid::fmt::Hyphenated;

use crate::types::error::{StoreError, StoreErrorKind};
use crate::types::holder::{uuid, with_permits};
use crate::types::key::visible;
use crate::types::options::Mode;

/// The maximum length of an owner or a tag, which keeps the value of a key small.
const MAX_CHARS: usize = 128;

/// Truncates an owner or a tag and escapes its invisible characters.
pub(crate) fn sanitize_label(text: &str) -> String {
    visible(&text.chars().take(MAX_CHARS).collect::<String>())
}

/// The value of a lock's key: `[owner:]uuid[:tag]`, followed by ` of N` for one of N permits.
///
/// Each UUID contains fresh randomness from the operating system. See [`holder::uuid`](uuid) for
/// its layout.
#[derive(Debug, Clone)]
pub(crate) struct Token {
    text: Arc<str>,
    tag_at: Option<usize>,
    seed: u64,
    client_id: Option<u32>,
}

impl Token {
    pub(crate) fn new(
        client_id: Option<u32>,
        owner: Option<&str>,
        tag: Option<&str>,
    ) -> Result<Self, StoreError> {
        Ok(Self {
            client_id,
            ..Self::of(random(client_id)?, owner, tag)
        })
    }

    /// Returns a placeholder token with the nil UUID.
    pub(crate) fn nil() -> Self {
        Self::of(Uuid::nil(), None, None)
    }

    /// Returns a token with a new UUID and the same owner, tag and suffix.
    pub(crate) fn another(&self) -> Result<Self, StoreError> {
        let id = random(self.client_id)?;
        if self.text.len() == Hyphenated::LENGTH {
            return Ok(Self {
                client_id: self.client_id,
                ..Self::of(id, None, None)
            });
        }
        let mut buffer = Uuid::encode_buffer();
        let uuid = &*id.hyphenated().encode_lower(&mut buffer);
        let mut text = self.text.to_string();
        // Owner and tag contain no spaces, so a space starts the suffix of a permit.
        let end = self
            .tag_at
            .map_or_else(|| text.find(' ').unwrap_or(text.len()), |at| at - 1);
        text.replace_range(end - uuid.len()..end, uuid);
        Ok(Self {
            text: text.into(),
            seed: id.as_u64_pair().1,
            ..*self
        })
    }

    fn of(id: Uuid, owner: Option<&str>, tag: Option<&str>) -> Self {
        let mut buffer = Uuid::encode_buffer();
        let uuid = &*id.hyphenated().encode_lower(&mut buffer);
        let seed = id.as_u64_pair().1;
        if owner.is_none() && tag.is_none() {
            return Self {
                text: uuid.into(),
                tag_at: None,
                seed,
                client_id: None,
            };
        }
        let mut text = String::with_capacity(128);
        if let Some(owner) = owner {
            text.push_str(owner);
            text.push(':');
        }
        text.push_str(uuid);
        let tag_at = tag
            .map(sanitize_label)
            .filter(|tag| !tag.is_empty())
            .map(|tag| {
                text.push(':');
                text.push_str(&tag);
                text.len() - tag.len()
            });
        Self {
            text: text.into(),
            tag_at,
            seed,
            client_id: None,
        }
    }

    /// Appends the number of permits, if any, so that other clients can read it from the value.
    pub(crate) fn in_mode(self, mode: Mode) -> Self {
        match mode {
            Mode::Permits(most) => Self {
                text: with_permits(&self.text, most).into(),
                ..self
            },
            Mode::Exclusive | Mode::Shared => self,
        }
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.text
    }

    pub(crate) fn shared(&self) -> Arc<str> {
        Arc::clone(&self.text)
    }

    pub(crate) fn tag(&self) -> Option<&str> {
        // A tag contains no spaces, so a space starts the suffix of a permit.
        self.tag_at
            .and_then(|at| self.text.get(at..)?.split(' ').next())
    }

    /// Returns a random seed for jitter, so that waiters do not retry in lockstep.
    pub(crate) fn seed(&self) -> u64 {
        self.seed
    }
}

/// Generates a UUID. Random bytes are never buffered, because a fork or a restored snapshot would
/// duplicate the buffer and produce the same tokens.
fn random(client_id: Option<u32>) -> Result<Uuid, StoreError> {
    let mut bytes = [0; 16];
    let filled = getrandom::fill(&mut bytes);
    #[cfg(test)]
    let filled = filled.and(tests::SOURCE.get());
    match filled {
        Ok(()) => Ok(uuid(bytes, client_id, SystemTime::now())),
        Err(error) => Err(StoreError::new(
            StoreErrorKind::NoRandomness,
            format!("cannot generate a lock token: {error}"),
        )),
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::time::Duration;

    use super::*;
    use crate::OnDrop;
    use crate::api::manager::LockManager;

    thread_local! {
        /// The simulated result of `getrandom` on this thread.
        pub(super) static SOURCE: Cell<Result<(), getrandom::Error>> = const { Cell::new(Ok(())) };
    }

    #[test]
    fn another_permit_token_keeps_its_suffix() {
        for tag in [None, Some("job")] {
            let first = Token::new(None, Some("host"), tag)
                .unwrap()
                .in_mode(Mode::Permits(3));
            let second = first.another().unwrap();
            let text = second.as_str();
            assert!(
                text.starts_with("host:") && text.ends_with(" of 3") && text != first.as_str(),
                "{text}"
            );
            assert_eq!(second.tag(), tag);
        }
    }

    /// A fallback token might not be unique, so the call must fail.
    #[tokio::test(start_paused = true)]
    async fn call_fails_as_unavailable_without_a_random_source() {
        let locks = LockManager::in_memory();
        let cause = getrandom::Error::UNSUPPORTED;
        let acquire = || {
            locks
                .lock("order:1", Duration::from_secs(30))
                .acquire(OnDrop::Release)
        };
        SOURCE.set(Err(cause));
        let refused = acquire().await;
        let another = Token::nil().another();
        SOURCE.set(Ok(()));
        let error = refused.unwrap_err();
        assert!(
            error.is_unavailable() && error.to_string().contains(&cause.to_string()),
            "{error}"
        );
        assert_eq!(
            error.store_error().map(StoreError::kind),
            Some(StoreErrorKind::NoRandomness)
        );
        assert_eq!(another.unwrap_err().kind(), StoreErrorKind::NoRandomness);
        drop(acquire().await.expect("the lock is free"));
    }

    #[test]
    fn token_is_owner_then_uuid_then_tag() {
        let token = Token::of(Uuid::nil(), Some("orders-7f9c"), Some("trace 1"));
        let parts: Vec<_> = token.as_str().split(':').collect();
        assert_eq!(
            (parts[0], parts[1].len(), parts[2]),
            ("orders-7f9c", 36, "trace%201")
        );
        assert_eq!(token.tag(), Some("trace%201"));
        assert_eq!(Token::nil().as_str().len(), 36);
    }

    #[test]
    fn another_token_differs_only_in_its_uuid() {
        for (owner, tag) in [
            (None, None),
            (Some("orders:7f9c"), None),
            (None, Some("é 1")),
            (Some("o"), Some("t")),
        ] {
            let token = Token::of(Uuid::nil(), owner, tag);
            let another = token.another().unwrap();
            let at = owner.map_or_default(|owner| owner.len() + 1);
            let without =
                |token: &Token| [&token.as_str()[..at], &token.as_str()[at + 36..]].concat();
            assert_eq!(without(&another), without(&token));
            assert_eq!(another.tag(), token.tag());
            assert!(
                Uuid::parse_str(&another.as_str()[at..at + 36]).is_ok_and(|uuid| !uuid.is_nil())
            );
        }
    }

    #[test]
    fn long_tag_is_truncated_and_empty_tag_is_omitted() {
        let token = Token::of(Uuid::nil(), None, Some(&"é".repeat(10_000)));
        assert_eq!(token.tag().map(|tag| tag.chars().count()), Some(MAX_CHARS));
        assert_eq!(Token::of(Uuid::nil(), None, Some("")).tag(), None);
    }

    #[test]
    fn no_two_tokens_are_equal() {
        let thread = || {
            std::thread::spawn(|| {
                (0..1_000)
                    .map(|_| random(Some(7)))
                    .collect::<Result<Vec<_>, _>>()
            })
        };
        let threads: Vec<_> = (0..4).map(|_| thread()).collect();
        let mut tokens = Vec::new();
        for thread in threads {
            tokens.extend(thread.join().unwrap().unwrap());
        }
        tokens.sort_unstable();
        tokens.dedup();
        assert_eq!(tokens.len(), 4_000);
    }

    /// The client id identifies the holder's manager, and the seed spreads out retries.
    #[test]
    fn another_token_keeps_the_client_id_and_changes_the_seed() {
        for tag in [None, Some("t")] {
            let second = Token::new(Some(7), None, tag).unwrap().another().unwrap();
            let third = second.another().unwrap();
            assert!(third.as_str().starts_with("00000007-"), "{third:?}");
            assert_ne!(second.seed(), third.seed());
        }
    }
}
