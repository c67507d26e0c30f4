//! Collections that keep an uncontended call cheap.

use std::collections::HashMap;

/// A map indexed by the keys or tokens that are currently in use.
///
/// foldhash is randomly seeded and about five times as fast as `SipHash`. Unlike `SipHash`, it does
/// not resist an attacker who infers the seed from timing. That is acceptable because each
/// colliding entry would require a call in progress.
pub(crate) type LiveMap<K, V> = HashMap<K, V, foldhash::quality::RandomState>;

/// A list that does not allocate in the common case of one element.
pub(crate) type OneOrMany<T> = smallvec::SmallVec<T, 1>;
