//! What all connections to one server have in common: its kind and its state.

use std::sync::Arc;

use redis::Value;

use super::backlog::FastestReply;
use super::hello::property;
use crate::client::config::ConnectConfig;
use crate::client::hooks::{Hooks, ServerObserver};
use crate::client::script::{NO_OP, Script};
use crate::client::script_access::{NativeSupport, ScriptAccess};
use crate::client::timeout::Urgency;
use crate::types::error::{Retry, StoreError, StoreErrorKind};

/// The kind of server that the URL promises.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Expected {
    /// A primary outside a Cluster.
    Standalone,
    /// A Sentinel primary. It may have been replaced without knowing it yet.
    SentinelPrimary,
    /// A Cluster node. Its role is not checked, because it redirects what it must not execute.
    ClusterNode,
}

impl Expected {
    /// Rejects another kind of server. Properties that the server does not report are not checked.
    pub(super) fn check(self, hello: &Value) -> Result<(), StoreError> {
        let text = match (property(hello, "mode"), property(hello, "role")) {
            _ if self == Self::ClusterNode => return Ok(()),
            (Some("cluster"), _) => {
                "this server is a node of a cluster: write redis+cluster:// instead of redis://"
            }
            (Some("sentinel"), _) => {
                "this server is a Sentinel, which stores no keys: write redis+sentinel://host:26379/NAME, where NAME is \
                 the primary's name in the Sentinel configuration"
            }
            (_, Some("replica" | "slave")) => {
                let text = "READONLY this server is a replica and cannot grant locks: connect to its primary, or write \
                            redis+sentinel://host:26379/NAME to find the primary through Sentinel";
                let error = StoreError::new(StoreErrorKind::Refused, text);
                return Err(error.with_retry(Retry::IfWaiting));
            }
            _ => return Ok(()),
        };
        Err(StoreError::new(StoreErrorKind::Configuration, text))
    }
}

/// The state that all connections to one server share.
pub(crate) struct ServerState {
    pub(crate) observer: Option<Arc<dyn ServerObserver>>,
    pub(crate) preloaded_script: &'static Script,
    pub(crate) native: NativeSupport,
    pub(crate) scripts: ScriptAccess,
    pub(crate) urgency: Urgency,
    pub(super) fastest_reply: FastestReply,
}

impl ServerState {
    pub(crate) fn new(options: &ConnectConfig) -> Arc<Self> {
        Arc::new(Self {
            observer: options.hooks().map(Hooks::observe_server),
            preloaded_script: options.hooks().map_or(&NO_OP, Hooks::preloaded_script),
            native: NativeSupport::default(),
            scripts: ScriptAccess::default(),
            urgency: Urgency::default(),
            fastest_reply: FastestReply::default(),
        })
    }
}
