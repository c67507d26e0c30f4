//! Chooses the form of a request: a native command, or a script by its hash or as text.

use redis::{Arg, RedisError};
use tokio::time::Instant;

use super::command::Command;
use super::connection::Connection;
use super::connection::owned::Owned;
use super::encoded::{Encoded, has_line_break};
use super::script::ScriptForm;
use super::{error, script_access};

/// How one attempt was sent.
#[derive(Clone, Copy)]
pub(super) enum Form {
    Script(ScriptForm),
    /// With the number of the candidate.
    Native(usize),
    /// An earlier call has sent the request.
    Resumed,
}

/// The longest series of rejected forms: the native command, the hash, the hash after another
/// request's upload, and the text.
const MAX_REJECTED_FORMS: u8 = 4;

/// The state that decides the form of a request's next attempt.
#[derive(Default)]
pub(super) struct Negotiation {
    /// How to send the script, after the server has rejected an attempt.
    script_form: Option<ScriptForm>,
    /// How many attempts the server has rejected because of their form.
    rejected_forms: u8,
    /// An earlier attempt may have been executed.
    pub(super) is_repeat: bool,
}

impl Negotiation {
    /// Forgets the rejected forms, because the next attempt may reach another server.
    pub(super) fn restart(&mut self) {
        self.script_form = None;
        self.rejected_forms = 0;
    }

    /// Encodes the next attempt.
    pub(super) fn encode<'a>(
        &self,
        command: &'a dyn Command,
        connection: &Connection,
    ) -> (Encoded<'a>, Form) {
        if self.script_form.is_none()
            && let Some(owned) = connection.as_owned()
        {
            let candidate = owned.server.native.candidate();
            if let Some(native) = command.encode_native(candidate) {
                return (native.into(), Form::Native(candidate));
            }
        }
        let script_form = self
            .script_form
            .unwrap_or_else(|| connection.preferred_script_form());
        (
            command.encode(connection, script_form, self.is_repeat),
            Form::Script(script_form),
        )
    }

    /// Returns the hash or the text of the request's script.
    fn script(
        &self,
        command: &dyn Command,
        connection: &Connection,
        script_form: ScriptForm,
    ) -> Vec<u8> {
        match command
            .encode(connection, script_form, self.is_repeat)
            .into_cmd()
            .args_iter()
            .nth(1)
        {
            Some(Arg::Simple(script)) => script.to_vec(),
            _ => Vec::new(),
        }
    }

    /// Returns `true` if the server has rejected `EVAL`, and an argument has a
    /// [line break](has_line_break). Any other request may check whether it is allowed again.
    fn is_unsafe_as_text(
        &self,
        command: &dyn Command,
        connection: &Connection,
        owned: &Owned,
    ) -> bool {
        let splits = |argument: Arg<&[u8]>| match argument {
            Arg::Simple(bytes) => has_line_break(&String::from_utf8_lossy(bytes)),
            _ => false,
        };
        owned.server.scripts.denies(ScriptForm::Text) && {
            let command = command.encode(connection, ScriptForm::Hash, self.is_repeat);
            command.into_cmd().args_iter().any(splits)
        }
    }

    /// Chooses another form after an error reply. Returns `false` if the form was not the reason
    /// for the error.
    pub(super) fn change_form(
        &mut self,
        command: &dyn Command,
        connection: &Connection,
        form: Form,
        sent: Instant,
        error: &RedisError,
    ) -> bool {
        let owned = connection.as_owned();
        let next = match form {
            Form::Native(candidate) if error::is_unsupported(error) => {
                owned.inspect(|owned| owned.server.native.reject(candidate));
                connection.preferred_script_form()
            }
            // The script may still run, because a full server accepts its first write.
            Form::Native(_) if error::is_rejected_for_now(error) => {
                connection.preferred_script_form()
            }
            Form::Script(script_form) if script_access::is_denial(script_form, error) => {
                match self.form_after_denial(command, connection, script_form, error) {
                    Some(next) => next,
                    None => return false,
                }
            }
            Form::Script(ScriptForm::Hash) if error::is_no_script(error) => {
                let hash = self.script(command, connection, ScriptForm::Hash);
                let follows_upload = self.script_form.is_none()
                    && owned.is_some_and(|owned| !owned.uploads.begin(&hash, sent));
                match owned {
                    _ if follows_upload => ScriptForm::Hash,
                    Some(owned) if self.is_unsafe_as_text(command, connection, owned) => {
                        owned.load_script(self.script(command, connection, ScriptForm::Text));
                        ScriptForm::Hash
                    }
                    _ => ScriptForm::Text,
                }
            }
            // The form of a resumed request is unknown, so any rejection may be due to it.
            Form::Resumed if error::has_changed_nothing(error) => return true,
            _ => return false,
        };
        self.script_form = Some(next);
        self.rejected_forms += 1;
        self.rejected_forms <= MAX_REJECTED_FORMS
    }

    /// Returns the other way to run the script, unless the server is known to deny both.
    fn form_after_denial(
        &self,
        command: &dyn Command,
        connection: &Connection,
        script_form: ScriptForm,
        error: &RedisError,
    ) -> Option<ScriptForm> {
        let Some(owned) = connection.as_owned() else {
            return matches!(script_form, ScriptForm::Hash).then_some(ScriptForm::Text);
        };
        owned.server.scripts.note(script_form, Some(error));
        if owned.server.scripts.is_denied() {
            return None;
        }
        match script_form {
            ScriptForm::Hash => Some(ScriptForm::Text),
            ScriptForm::Text => {
                owned.load_script(self.script(command, connection, ScriptForm::Text));
                Some(ScriptForm::Hash)
            }
        }
    }
}
