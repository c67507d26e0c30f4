//! Recognizes the proxies that forward a command without a key to any or all of their servers.
//!
//! Behind them, `HELLO` can describe a Cluster node, and one hung server blocks `SCRIPT LOAD` or a
//! script without keys. So the handshake omits these commands. Each proxy is recognized by a reply
//! that it sends itself, and any other peer gets the whole handshake.
//!
//! Behind Envoy, Predixy and Codis, the handshake also omits the role check, and `INFO` and `SCAN` get
//! a separate connection, so that a hung server does not hold back the replies to locks.
//! So `list` and the check for unsafe settings each open a connection, with its own connect timeout. On
//! a quorum, `connect` opens one more, to identify each server.
//!
//! twemproxy gets the same short handshake, and neither `INFO` nor `SCAN`.

use redis::{RedisResult, Value};
use tokio::time::Instant;

use super::health::Health;
use super::hello::property;
use super::pipeline::Pipeliner;
use crate::client::config::KnownProxy;
use crate::client::error;
use crate::client::script::{NO_OP, ScriptForm};
use crate::client::script_access::probe;
use crate::types::error::{StoreError, StoreErrorKind};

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
        match replies.await?.pop() {
            Some(Err(error)) if error::is_envoy_arity(&error) => {
                note(health, KnownProxy::Envoy, sent);
            }
            // Envoy would give this reply too, and no lock could work.
            Some(Err(error)) if error.code() == Some("NOAUTH") => return Err(error),
            _ => {}
        }
    }
    Ok(health.proxy.get().copied())
}

/// Fails if the connection is known to lead to Envoy, which forwards `SELECT` on connections that its
/// clients share, and does not repeat it on new ones.
pub(super) fn check_select(health: &Health, database: i64) -> Result<(), StoreError> {
    if health.proxy.get() != Some(&KnownProxy::Envoy) {
        return Ok(());
    }
    let text = format_args!(
        "the URL selects database {database} behind Envoy, which would apply that to its other clients too and return \
         to database 0 when it reconnects to Redis, so a held lock could be granted again; use database 0 and a \
         separate .prefix(…). If processes have used this URL, stop them all first, and restart Envoy while they are \
         stopped. Its other clients then no longer see what they wrote to database {database}"
    );
    Err(StoreError::new(StoreErrorKind::Configuration, text))
}

/// Also records the round trip, because the short handshake has no other.
fn note(health: &Health, proxy: KnownProxy, sent: Instant) {
    health.proxy.set(proxy).ok();
    health.backlog.round_trip.set(sent.elapsed()).ok();
}
