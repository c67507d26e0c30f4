//! The manager, and the methods that applications call on it.

pub(crate) mod builder;
pub(crate) mod connect;
pub(crate) mod faults;
#[cfg(any(feature = "metrics", feature = "metrics-0_25"))]
pub(crate) mod gauges;
pub(crate) mod inspect;
pub(crate) mod key;
pub(crate) mod manager;
mod pool;
pub(crate) mod request;
pub(crate) mod shutdown;
pub(crate) mod snapshot;
