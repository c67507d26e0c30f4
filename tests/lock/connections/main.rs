//! Connections: URLs, TLS, credentials, pools, and the commands and replies on the wire, including
//! those of Kvrocks.

mod acl;
mod credential_refresh;
mod cut_characters;
mod kvrocks;
mod line_breaks;
mod many_waiters;
mod own_reply;
mod pools;
#[cfg(target_os = "linux")]
mod thread_limit;
mod tls;
mod urls;
mod wire;
