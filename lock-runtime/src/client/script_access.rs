//! Which script commands a server accepts, and which scripts are being uploaded to it.
//!
//! An ACL or `rename-command` can deny `EVALSHA`, `EVAL` or both. `EVAL` is enough, and so is
//! `EVALSHA` with `SCRIPT LOAD`. Otherwise, commands that only a script can undo fail before they
//! are sent.
//!
//! Behind twemproxy, which does not forward `SCRIPT LOAD`, only `EVAL` is enough. If the server
//! denies `EVAL` but accepts `EVALSHA`, that goes undetected: locks are granted, their releases
//! fail, and each key stays until it expires.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use redis::{Cmd, RedisError, RedisResult, Value};
use tokio::time::Instant;

use super::error;
use super::script::{NO_OP, Script, ScriptForm};
use crate::types::error::{StoreError, StoreErrorKind};
use crate::util::mutex::lock;

/// The script commands that one server accepts.
#[derive(Default)]
pub(crate) struct ScriptAccess {
    denies_hash: AtomicBool,
    denies_text: AtomicBool,
    /// The latest rejection.
    denial: Mutex<Option<RedisError>>,
}

impl ScriptAccess {
    /// Returns the command to try first.
    pub(crate) fn preferred(&self) -> ScriptForm {
        if self.denies(ScriptForm::Hash) && !self.denies(ScriptForm::Text) {
            ScriptForm::Text
        } else {
            ScriptForm::Hash
        }
    }

    /// Returns the command for a script that the server may not have, if there is no second try.
    pub(crate) fn preferred_for_uncached(&self) -> ScriptForm {
        if self.denies(ScriptForm::Text) {
            ScriptForm::Hash
        } else {
            ScriptForm::Text
        }
    }

    /// Returns `true` if the server has rejected both commands.
    pub(crate) fn is_denied(&self) -> bool {
        self.denies(ScriptForm::Hash) && self.denies(ScriptForm::Text)
    }

    pub(crate) fn denies(&self, form: ScriptForm) -> bool {
        self.flag(form).load(Ordering::Relaxed)
    }

    fn flag(&self, form: ScriptForm) -> &AtomicBool {
        match form {
            ScriptForm::Hash => &self.denies_hash,
            ScriptForm::Text => &self.denies_text,
        }
    }

    /// Records whether the server has accepted a script command, given its error reply.
    pub(crate) fn note(&self, form: ScriptForm, error: Option<&RedisError>) {
        // `EVALSHA` is of no use if scripts cannot be uploaded.
        let lacks_script = |error| {
            form == ScriptForm::Hash && self.denies(ScriptForm::Text) && error::is_no_script(error)
        };
        let denial = error.filter(|error| is_denial(form, error) || lacks_script(error));
        self.flag(form).store(denial.is_some(), Ordering::Relaxed);
        if let Some(denial) = denial {
            *lock(&self.denial) = Some(denial.clone());
        }
    }

    /// Records the replies to the commands of [`PROBES`]. `has_loaded` means that the server
    /// accepts `SCRIPT LOAD`.
    pub(crate) fn note_probes(&self, replies: &[RedisResult<Value>], has_loaded: bool) {
        for (form, reply) in PROBES.into_iter().zip(replies) {
            let is_loadable = |error| has_loaded && error::is_no_script(error);
            self.note(
                form,
                reply.as_ref().err().filter(|error| !is_loadable(*error)),
            );
        }
    }

    /// Returns an error if the server has rejected both commands.
    pub(crate) fn check(&self) -> Result<(), StoreError> {
        let Some(denial) = lock(&self.denial).clone().filter(|_| self.is_denied()) else {
            return Ok(());
        };
        let text = "Redis rejects Lua scripts, so a lock could not be released: allow the commands EVAL and EVALSHA";
        let text = format!("{text} ({})", error::reply_text(&denial));
        Err(StoreError::new(StoreErrorKind::Refused, text).because(&denial))
    }
}

/// The order of the probes. `EVAL` caches the script for `EVALSHA`.
pub(crate) const PROBES: [ScriptForm; 2] = [ScriptForm::Text, ScriptForm::Hash];

/// Builds a call of a script without arguments.
pub(crate) fn probe(script: &Script, form: ScriptForm, key: Option<&str>) -> Cmd {
    let (verb, script) = script.named(form);
    let mut command = redis::cmd(verb);
    command.arg(script).arg(u8::from(key.is_some())).arg(key);
    command
}

/// Returns `true` if the server rejects the command itself, and not a key or a command inside the
/// script.
pub(crate) fn is_denial(form: ScriptForm, error: &RedisError) -> bool {
    error::denies_command(error, NO_OP.named(form).0)
}

/// When each script was last sent as text on one connection.
///
/// After a restart, all requests in flight get `NOSCRIPT`. Only the first one uploads the script.
/// The others follow it on the same connection, so they can use the hash again.
#[derive(Default)]
pub(crate) struct Uploads(Mutex<Vec<(Vec<u8>, Instant)>>);

impl Uploads {
    /// Returns `true`, and records the upload, unless the script has been uploaded since a request
    /// was `sent`.
    pub(crate) fn begin(&self, hash: &[u8], sent: Instant) -> bool {
        let mut uploads = lock(&self.0);
        if uploads
            .iter()
            .any(|(other, at)| other == hash && *at >= sent)
        {
            return false;
        }
        uploads.retain(|(other, _)| other != hash);
        uploads.push((hash.to_vec(), Instant::now()));
        true
    }
}

/// The first [native command](super::command::Command::encode_native) that one server has not
/// rejected.
pub(crate) struct NativeSupport(AtomicUsize);

impl Default for NativeSupport {
    /// Tries no candidate.
    fn default() -> Self {
        Self(AtomicUsize::new(usize::MAX))
    }
}

impl NativeSupport {
    /// Tries all candidates again, because a new connection may lead to another server.
    pub(crate) fn reset(&self) {
        self.0.store(0, Ordering::Relaxed);
    }

    pub(crate) fn candidate(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    pub(crate) fn reject(&self, candidate: usize) {
        self.0.fetch_max(candidate + 1, Ordering::Relaxed);
    }
}
