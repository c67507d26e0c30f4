//! Replaces `tls.rs` in a build without a TLS feature. The URL parser rejects TLS addresses in such
//! a build.

#![allow(
    clippy::unused_async,
    clippy::unused_self,
    clippy::unnecessary_wraps,
    reason = "the interface is that of `tls.rs`"
)]

use std::future::{Ready, ready};
use std::io;

use tokio::net::TcpStream;

use super::address::Address;
use crate::types::error::StoreError;

#[derive(Clone, Default)]
pub(crate) struct Transport {}

impl Transport {
    pub(crate) fn for_address(&self, _: &Address) -> Result<Self, StoreError> {
        Ok(Self {})
    }

    pub(crate) fn is_unverified(&self) -> bool {
        false
    }

    pub(crate) fn secure<F>(&self, _: &str, _: impl Fn() -> F) -> Ready<io::Result<TcpStream>> {
        ready(Err(io::ErrorKind::Unsupported.into()))
    }
}
