//! The lock's values: keys, tokens, leases, options and errors. Nothing in this folder does I/O.

pub(crate) mod call_site;
pub(crate) mod error;
pub(crate) mod holder;
pub(crate) mod key;
pub(crate) mod lease;
pub(crate) mod limits;
pub(crate) mod options;
pub(crate) mod renewal;
pub(crate) mod request;
pub(crate) mod retention;
pub(crate) mod token;
pub(crate) mod topology;
