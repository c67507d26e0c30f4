// Limits that the macro checks for literals and the runtime checks for other values. This file is
// compiled into both crates: the runtime includes it through `__limits!`.

/// The minimum ttl. A shorter lease could expire before the reply arrives.
pub(crate) const MIN_TTL: ::core::time::Duration = ::core::time::Duration::from_millis(10);

/// The maximum ttl: 10 years as `humantime` counts them, which is far below the limit of Redis.
pub(crate) const MAX_TTL: ::core::time::Duration = ::core::time::Duration::from_hours(87660);

/// The maximum length of a key in bytes, not counting the manager's prefix.
pub(crate) const MAX_KEY_BYTES: usize = 1024;
