//! Connections: URLs, TLS, credentials, pools, and the commands and replies on the wire.

pub(crate) mod acl;
pub(crate) mod credential_refresh;
mod cut_characters;
pub(crate) mod line_breaks;
mod many_waiters;
pub(crate) mod own_reply;
mod pools;
#[cfg(target_os = "linux")]
mod thread_limit;
mod tls;
mod urls;
mod wire;
