//! Options that are lost because a URL was copied from HTML or JSON with its escapes.
//!
//! The escapes are reported and not decoded. Processes that already run with such a URL lock in the
//! database that it selects as it is written.

use super::foreign::is_well_known;

/// Both lists are in lower case.
const AMPERSANDS: [&str; 5] = ["&amp;", "&#38;", "&#x26;", r"\u0026", r"\x26"];
const EQUALS_SIGNS: [&str; 4] = ["&#61;", "&#x3d;", r"\u003d", r"\x3d"];

/// Returns a message for each escape that hides an option. It quotes only well-known names, because
/// any other text may be part of a password.
pub(super) fn review(url: &str) -> Vec<String> {
    let query = url.split_once('?').unwrap_or_default().1;
    let query = query.to_ascii_lowercase();
    let ends_name = |c: char| !c.is_ascii_alphabetic() && c != '_' && c != '-';
    let mut hidden = Vec::new();
    for escape in AMPERSANDS {
        for after in query.split(escape).skip(1) {
            // HTML may have been escaped twice.
            let name = after.trim_start_matches("amp;").split(ends_name).next();
            hidden.extend(name.map(|name| (name, escape, '&')));
        }
    }
    for escape in EQUALS_SIGNS {
        for before in query.rsplit(escape).skip(1) {
            let name = before.rsplit(ends_name).next();
            hidden.extend(name.map(|name| (name, escape, '=')));
        }
    }
    hidden.retain(|(name, ..)| is_well_known(name));
    let message = |(name, escape, plain)| {
        format!(
            "the option `{name}` in the Redis URL is ignored because of the HTML or JSON escape `{escape}`: write \
             `{plain}` instead; if that selects another database, first stop all processes that use the old URL, \
             because they would not exclude the new ones"
        )
    };
    hidden.into_iter().map(message).collect()
}
