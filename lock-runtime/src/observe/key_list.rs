//! The event fields `keys` and `key_count`. A single key has neither, because `key` names it.

use std::fmt;

use crate::types::request::LockSpec;

/// The size of the list before escaping. It is small enough for log shippers to keep the line whole.
const MAX_BYTES: usize = 4096;

pub(super) fn count(lock: &LockSpec) -> Option<usize> {
    Some(lock.target.keys.len()).filter(|count| *count > 1)
}

/// Lists only whole keys, because the start of one key can be another key.
pub(super) fn text(lock: &LockSpec) -> Option<impl tracing::Value> {
    count(lock)?;
    Some(tracing::field::debug(fmt::from_fn(|f| {
        let (mut list, mut bytes) = (f.debug_list(), 0);
        for key in &lock.target.keys {
            bytes += key.len() + r#""", "#.len();
            if bytes > MAX_BYTES {
                return list.finish_non_exhaustive();
            }
            list.entry(key);
        }
        list.finish()
    })))
}
