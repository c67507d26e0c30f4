//! Clocks, yielding, signals, synchronization and other tools. Nothing in this folder imports from
//! the rest of the crate.

pub(crate) mod backoff;
pub(crate) mod clock;
pub(crate) mod collections;
pub(crate) mod cooperation;
pub(crate) mod excerpt;
pub(crate) mod exclusive;
pub(crate) mod exit;
pub(crate) mod millis;
pub(crate) mod mutex;
pub(crate) mod runtime;
pub(crate) mod signal;
pub(crate) mod sync;
pub(crate) mod unwind;
