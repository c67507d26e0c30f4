//! Results of inspecting and searching for keys, and a matcher for glob patterns.

use std::time::Duration;

use crate::types::error::StoreError;

/// The maximum number of holders that are returned for one key.
pub(crate) const HOLDERS: usize = 100;

/// The content and expiry of a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct KeyState {
    pub(crate) content: Content,
    /// The time until the key expires, or `None` if it has no expiry.
    pub(crate) expires_in: Option<Duration>,
}

/// The result for one key: `Ok(None)` if it is free, or an error if its state is unknown.
pub(crate) type InspectResult = Result<Option<KeyState>, StoreError>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Content {
    /// The value of an exclusive lock, truncated if it is long.
    Value(String),
    /// The number of holders, and up to [`HOLDERS`] of them with their remaining time.
    Shares(usize, Vec<(String, Duration)>),
    /// The Redis type of a key that is not a lock.
    Other(String),
}

/// The keys that match a pattern, and whether the search was complete.
#[derive(Debug, Default)]
pub(crate) struct Matches {
    pub(crate) keys: Vec<String>,
    pub(crate) are_all: bool,
}

/// Returns `true` if `key` matches a Redis glob pattern: `*` matches any text, `?` one character,
/// `[a-c]` one character of a set, `[^a-c]` one outside it, and `\` escapes the next character.
///
/// Takes at most `pattern.len() * key.len()` steps, because only the most recent `*` is ever
/// retried.
pub(crate) fn matches(mut pattern: &[char], mut key: &[char]) -> bool {
    // The pattern after the most recent `*`, and the part of the key that this `*` has not
    // consumed.
    let mut retry = None;
    loop {
        if let ['*', rest @ ..] = pattern {
            pattern = rest;
            retry = Some((pattern, key));
            continue;
        }
        let [c, key_rest @ ..] = key else {
            return pattern.is_empty();
        };
        if let Some(rest) = match_char(pattern, *c) {
            pattern = rest;
            key = key_rest;
        } else if let Some((after_star, [_, unconsumed @ ..])) = retry {
            pattern = after_star;
            key = unconsumed;
            retry = Some((pattern, key));
        } else {
            return false;
        }
    }
}

/// Returns the rest of `pattern` if its first element, which is not `*`, matches `c`.
fn match_char(pattern: &[char], c: char) -> Option<&[char]> {
    match pattern {
        [] => None,
        ['?', rest @ ..] => Some(rest),
        ['[', '^', set @ ..] => match_set(set, c, false),
        ['[', set @ ..] => match_set(set, c, true),
        ['\\', literal, rest @ ..] | [literal, rest @ ..] => (*literal == c).then_some(rest),
    }
}

/// Returns the pattern after the closing `]` if the membership of `c` in the set equals `expected`.
fn match_set(mut set: &[char], c: char, expected: bool) -> Option<&[char]> {
    let mut is_member = false;
    loop {
        let (range, rest) = match set {
            [']', rest @ ..] | rest @ [] => return (is_member == expected).then_some(rest),
            ['\\', literal, rest @ ..] => (*literal..=*literal, rest),
            [from, '-', to, rest @ ..] if *to != ']' => (*from..=*to, rest),
            [literal, rest @ ..] => (*literal..=*literal, rest),
        };
        is_member |= range.contains(&c);
        set = rest;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_follow_redis_glob_syntax() {
        let matches = |pattern: &str, key: &str| {
            matches(
                &pattern.chars().collect::<Vec<_>>(),
                &key.chars().collect::<Vec<_>>(),
            )
        };
        for (pattern, key) in [
            ("*", ""),
            ("order:*", "order:7"),
            ("*:7", "order:7"),
            ("o*r*7", "order:7"),
            ("order:?", "order:7"),
            ("order:[5-8x]", "order:7"),
            ("order:[^1-5]", "order:7"),
            ("order:[7-]", "order:7"),
            ("order:[7-]", "order:-"),
            ("order:\\*", "order:*"),
            ("order:[\\]]", "order:]"),
            ("*ab*abc", "aababababc"),
            ("上*", "上海"),
        ] {
            assert!(matches(pattern, key), "{pattern} {key}");
        }
        for (pattern, key) in [
            ("", "order:7"),
            ("order", "order:7"),
            ("order:?", "order:17"),
            ("order:[^5-8]", "order:7"),
            ("order:[ab]", "order:7"),
            ("order:\\*", "order:7"),
            ("order:7?", "order:7"),
            ("*ab", "aba"),
        ] {
            assert!(!matches(pattern, key), "{pattern} {key}");
        }
    }
}
