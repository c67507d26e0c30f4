//! The event fields `keys` and `key_count`.

use std::fmt;
use std::sync::Arc;

use crate::types::request::LockSpec;

/// The size of the list before escaping. It is small enough for log shippers to keep the line whole.
const MAX_BYTES: usize = 4096;

/// The keys of a multi-key lock.
pub(super) struct KeyList<'a>(&'a [Arc<str>]);

impl<'a> KeyList<'a> {
    /// Returns `None` for a single key, which the field `key` names.
    pub(super) fn of(lock: &'a LockSpec) -> Option<Self> {
        (lock.target.keys.len() > 1).then(|| Self(&lock.target.keys))
    }

    pub(super) fn count(&self) -> usize {
        self.0.len()
    }
}

/// Prints only whole keys, because the start of one key can be another key.
impl fmt::Debug for KeyList<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (mut list, mut bytes) = (f.debug_list(), 0);
        for key in self.0 {
            bytes += key.len() + r#""", "#.len();
            if bytes > MAX_BYTES {
                return list.finish_non_exhaustive();
            }
            list.entry(key);
        }
        list.finish()
    }
}
