//! Collects errors, so that one compilation reports all of them, and helps to write their messages.

use proc_macro2::{Span, TokenStream};

/// The errors found in one attribute.
#[derive(Default)]
pub(crate) struct Errors {
    found: Option<syn::Error>,
}

impl Errors {
    pub(crate) fn push(&mut self, error: syn::Error) {
        match &mut self.found {
            Some(found) => found.combine(error),
            None => self.found = Some(error),
        }
    }

    /// Adds an error at `span`.
    pub(crate) fn at(&mut self, span: Span, message: impl std::fmt::Display) {
        self.push(syn::Error::new(span, message));
    }

    /// Returns the value of `result`, or records its error.
    pub(crate) fn keep<T>(&mut self, result: syn::Result<T>) -> Option<T> {
        match result {
            Ok(value) => Some(value),
            Err(error) => {
                self.push(error);
                None
            }
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.found.is_none()
    }

    /// Generates one `compile_error!` per error.
    pub(crate) fn into_tokens(self) -> TokenStream {
        self.found.map_or_default(syn::Error::into_compile_error)
    }

    /// Returns the messages, for tests.
    #[cfg(test)]
    pub(crate) fn messages(self) -> Vec<String> {
        self.found
            .into_iter()
            .flatten()
            .map(|error| error.to_string())
            .collect()
    }
}

/// Returns `true` if two names differ only in case and in at most one edit.
pub(crate) fn is_typo(a: &str, b: &str) -> bool {
    distance(&a.to_lowercase(), &b.to_lowercase()) <= 1
}

/// Returns the candidate that is most similar to `wanted`, if any is similar enough to suggest.
pub(crate) fn nearest<'a>(
    wanted: &str,
    candidates: impl IntoIterator<Item = &'a str>,
) -> Option<&'a str> {
    candidates
        .into_iter()
        .filter_map(|candidate| Some((cost(wanted, candidate)?, candidate)))
        .min_by_key(|(cost, _)| *cost)
        .map(|(_, candidate)| candidate)
}

/// Returns how different two names are, or `None` if they are unrelated.
fn cost(wanted: &str, candidate: &str) -> Option<usize> {
    let wanted = wanted.to_lowercase();
    let candidate = candidate.to_lowercase();
    let longer = wanted.chars().count().max(candidate.chars().count());
    let distance = distance(&wanted, &candidate);
    if distance <= longer.div_ceil(3) {
        return Some(distance);
    }
    // Matches a single word of a longer name, such as `hold` for `max_hold`.
    let is_word_of = |part: &str, whole: &str| whole.split('_').any(|word| word == part);
    (is_word_of(&wanted, &candidate) || is_word_of(&candidate, &wanted))
        .then_some(longer + distance)
}

/// Returns the number of insertions, deletions, replacements and adjacent swaps that turn `a` into
/// `b`.
fn distance(a: &str, b: &str) -> usize {
    let a: Vec<char> = a.chars().collect();
    let b: Vec<char> = b.chars().collect();
    let mut before_last: Vec<usize> = Vec::new();
    let mut last: Vec<usize> = (0..=b.len()).collect();
    for (i, &left) in a.iter().enumerate() {
        let mut row = vec![i + 1];
        for (j, &right) in b.iter().enumerate() {
            let replaced = last[j] + usize::from(left != right);
            let mut best = replaced.min(last[j + 1] + 1).min(row[j] + 1);
            if i > 0 && j > 0 && left == b[j - 1] && a[i - 1] == right {
                best = best.min(before_last[j - 1] + 1);
            }
            row.push(best);
        }
        before_last = std::mem::replace(&mut last, row);
    }
    last[b.len()]
}

/// Formats names as `` `a`, `b` and `c` ``.
pub(crate) fn list<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    let quoted: Vec<String> = names.into_iter().map(|name| format!("`{name}`")).collect();
    match quoted.split_last() {
        None => String::new(),
        Some((only, [])) => only.clone(),
        Some((last, rest)) => format!("{} and {last}", rest.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn edit_distance_counts_single_changes() {
        assert_eq!(distance("", "abc"), 3);
        assert_eq!(distance("ttl", "ttl"), 0);
        assert_eq!(distance("tll", "ttl"), 1);
        assert_eq!(distance("oder_id", "order_id"), 1);
        assert_eq!(distance("ordder_id", "order_id"), 1);
        assert_eq!(distance("order_di", "order_id"), 1);
        assert_eq!(distance("kitten", "sitting"), 3);
        assert_eq!(distance("ab", "bc"), 2);
        assert_eq!(distance("ab", "ca"), 2);
    }

    #[test]
    fn the_nearest_name_is_suggested() {
        let names = ["order_id", "amount", "self"];
        assert_eq!(nearest("oder_id", names), Some("order_id"));
        assert_eq!(nearest("amonut", names), Some("amount"));
        assert_eq!(nearest("id", names), Some("order_id"));
        assert_eq!(nearest("id", ["customer_id", "order_id"]), Some("order_id"));
        assert_eq!(nearest("ORDER_ID", names), Some("order_id"));
        assert_eq!(nearest("customer", names), None);
        assert_eq!(nearest("x", []), None);
    }

    #[test]
    fn lists_read_like_sentences() {
        assert_eq!(list([]), "");
        assert_eq!(list(["a"]), "`a`");
        assert_eq!(list(["a", "b", "c"]), "`a`, `b` and `c`");
    }
}
