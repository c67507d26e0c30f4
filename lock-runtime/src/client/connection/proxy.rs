//! Recognizes the proxies that forward a command without a key to any or all of their servers.
//!
//! Behind them, `HELLO` can describe a Cluster node, and one hung server blocks `SCRIPT LOAD` or a
//! script without keys. So the handshake omits these commands. Each proxy is recognized by a reply
//! that it sends itself, and any other peer gets the whole handshake.

use redis::{RedisResult, Value};
use tokio::time::Instant;

use super::health::Health;
use super::hello::property;
use super::pipeline::Pipeliner;
use crate::client::config::KnownProxy;
use crate::client::error;
use crate::client::script::{NO_OP, ScriptForm};
use crate::client::script_access::probe;

/// Records a proxy that the replies to a greeting reveal.
pub(super) fn note_greeting(health: &Health, replies: &[RedisResult<Value>], sent: Instant) {
    match replies {
        [Ok(hello), ..] if property(hello, "server") == Some("envoy-redis-proxy") => {
            note(health, KnownProxy::Envoy, sent);
        }
        [.., Err(client)] if health.tracking.is_none() && error::is_predixy_or_codis(client) => {
            note(health, KnownProxy::PredixyOrCodis, sent);
        }
        _ => {}
    }
}

/// Returns the proxy that a connection leads to. In RESP2, the greeting does not reveal Envoy, so
/// this can take a round trip.
pub(super) async fn recognize(connection: &Pipeliner) -> RedisResult<Option<KnownProxy>> {
    let health = connection.health();
    if health.proxy.get().is_none() && health.tracking.is_none() {
        let sent = Instant::now();
        let replies = connection.query_all(vec![probe(&NO_OP, ScriptForm::Text, None)]);
        if matches!(&replies.await?[..], [Err(error)] if error::is_envoy_arity(error)) {
            note(health, KnownProxy::Envoy, sent);
        }
    }
    Ok(health.proxy.get().copied())
}

/// Also records the round trip, because the short handshake has no other.
fn note(health: &Health, proxy: KnownProxy, sent: Instant) {
    health.proxy.set(proxy).ok();
    health.backlog.round_trip.set(sent.elapsed()).ok();
}
