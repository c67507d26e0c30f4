//! URLs that were copied from HTML or JSON with their escapes.
//!
//! Such a URL is rejected if it would connect differently without the escapes. It is never used in
//! its decoded form, because processes that already run with it lock in the database that it
//! selects as it is written, and because a password may contain the same text.

use ::redis::ConnectionInfo;

use super::foreign::is_well_known;
use super::{Address, configuration};
use crate::types::error::StoreError;

/// Escapes in lower case, and their characters.
const ESCAPES: [(&str, &str); 13] = [
    ("&amp;", "&"),
    ("&amp%3b", "&"),
    ("&#38;", "&"),
    ("&#x26;", "&"),
    (r"\u0026", "&"),
    (r"\x26", "&"),
    ("&equals;", "="),
    ("&#61;", "="),
    ("&#x3d;", "="),
    (r"\u003d", "="),
    (r"\x3d", "="),
    // A shell removes the backslash.
    ("u0026", "&"),
    ("u003d", "="),
];

/// Replacements that precede each search for an escape.
const SPELLINGS: [(&str, &str); 4] = [
    (r"\\", r"\"),
    ("&#0", "&#"),
    ("&#x0", "&#x"),
    // A percent-encoded backslash is meant literally, so the `u` after it starts no escape.
    ("%5cu", "%5c"),
];

/// A URL that has escapes in its query string.
pub(super) struct Escaped<'a> {
    /// The text before the `?`.
    location: &'a str,
    /// The query string in lower case, as it was written and without its escapes.
    written: String,
    decoded: String,
    /// The entries of [`ESCAPES`] that were replaced.
    escapes: Vec<(&'static str, &'static str)>,
}

impl<'a> Escaped<'a> {
    pub(super) fn find(url: &'a str) -> Option<Self> {
        let (location, query) = url.split_once('?')?;
        let written = query.to_ascii_lowercase();
        let mut decoded = written.clone();
        let mut escapes = Vec::new();
        // A URL may have been escaped several times. Each replacement shortens it.
        while let Some(entry @ (from, to)) = SPELLINGS
            .into_iter()
            .chain(ESCAPES)
            .find(|(from, _)| decoded.contains(from))
        {
            decoded = decoded.replace(from, to);
            if ESCAPES.contains(&entry) && !escapes.contains(&entry) {
                escapes.push(entry);
            }
        }
        (!escapes.is_empty()).then_some(Self {
            location,
            written,
            decoded,
            escapes,
        })
    }

    /// Returns `parsed`, the result for the URL as it was written, unless the escapes change its
    /// meaning.
    pub(super) fn review<T>(
        &self,
        parsed: Result<(Address, T), StoreError>,
    ) -> Result<(Address, T), StoreError> {
        let parsed = parsed.map_err(|error| {
            error.with_hint(Some(format!("the URL also has {}", self.explanation())))
        })?;
        // The error for the decoded URL is not shown, because it could quote a part of a password.
        match Address::parse_clean(&format!("{}?{}", self.location, self.decoded), true) {
            Ok((meant, _)) if servers(&parsed.0).zip(servers(&meant)).all(agree) => Ok(parsed),
            _ => Err(configuration(&format!(
                "the Redis URL has {}",
                self.explanation()
            ))),
        }
    }

    /// Quotes only well-known names, because any other text may be part of a password.
    fn explanation(&self) -> String {
        let hidden: Vec<_> = names(&self.decoded)
            .filter(|name| is_well_known(name) && !names(&self.written).any(|seen| seen == *name))
            .map(|name| format!("`{name}`"))
            .collect();
        let effect = if hidden.is_empty() {
            "in its options".to_owned()
        } else {
            format!("that hides {}", hidden.join(" and "))
        };
        let corrections: Vec<_> = self
            .escapes
            .iter()
            .map(|(escape, plain)| format!("write `{plain}` instead of `{escape}`"))
            .collect();
        format!(
            "an HTML or JSON escape {effect}: {}, or percent-encode the escape if it is part of a password; if the \
             corrected URL selects another database, first stop all processes that use the old URL, because they \
             would not exclude the new ones",
            corrections.join(" and ")
        )
    }
}

fn names(query: &str) -> impl Iterator<Item = &str> {
    query
        .split('&')
        .filter_map(|option| option.split('=').next())
        .map(str::trim)
}

/// Returns the servers that the URL lists, and the settings for a Sentinel's primary.
fn servers(address: &Address) -> impl Iterator<Item = &ConnectionInfo> {
    let primary = match address {
        Address::Sentinel(address) => Some(&address.data),
        _ => None,
    };
    address.servers().iter().chain(primary)
}

/// Returns `true` if the URL as it was written has every setting that was meant. Credentials need
/// only be present, because decoding shortens those that contain an escape.
fn agree((written, meant): (&ConnectionInfo, &ConnectionInfo)) -> bool {
    let (has, needs) = (written.redis_settings(), meant.redis_settings());
    written.addr() == meant.addr()
        && has.db() == needs.db()
        && has.protocol() == needs.protocol()
        && (has.username().is_some() || needs.username().is_none())
        && (has.password().is_some() || needs.password().is_none())
}
