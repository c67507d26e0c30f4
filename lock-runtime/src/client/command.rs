//! What the client needs to know about a command.

use redis::{Cmd, RedisError, Value};

use super::connection::Connection;
use super::connection::health::Priority;
use super::connection::replicas::{Lane, WriteTest};
use super::encoded::Encoded;
use super::script::ScriptForm;

/// A command that is encoded again for every attempt.
pub(crate) trait Command: Sync {
    /// Encodes the command for the connection that sends it. If `is_repeat` is set, an earlier
    /// attempt may have been executed, so the result must be idempotent.
    fn encode(&self, connection: &Connection, form: ScriptForm, is_repeat: bool) -> Encoded<'_>;

    /// Encodes a native command that can replace the script. Servers do not announce these
    /// reliably, so the client tries the candidates in order, starting at 0.
    fn encode_native(&self, _candidate: usize) -> Option<Cmd> {
        None
    }

    /// Returns a key that selects the Cluster slot.
    fn key(&self) -> Option<&str> {
        None
    }

    fn lane(&self) -> Lane {
        Lane::Plain
    }

    fn priority(&self) -> Priority {
        Priority::Normal
    }

    /// Applies outside the plain lane.
    fn write_test(&self) -> WriteTest {
        |_| true
    }

    /// Returns `false` if an attempt whose connection has closed must be the only one.
    fn may_be_resent(&self) -> bool {
        true
    }

    /// Returns `true` if only a script can undo the command, so that a server that rejects scripts
    /// must not get it.
    fn needs_script_to_undo(&self) -> bool {
        false
    }

    /// Returns `true` if this reply includes the effect of all earlier attempts on the same
    /// connection.
    fn covers_earlier_attempts(&self, _reply: &Value) -> bool {
        false
    }

    /// Returns `true` if the caller handles this temporary error itself.
    fn has_fallback_for(&self, _error: &RedisError) -> bool {
        false
    }
}

/// A read-only command without keys.
impl Command for Cmd {
    fn encode(&self, _: &Connection, _: ScriptForm, _: bool) -> Encoded<'_> {
        self.clone().into()
    }
}
