//! How long a process keeps a contended key.

pub(crate) mod turn;
pub(crate) mod urgency;
