//! Runs a case on a real server, and compares the outcome.
//!
//! Only a complete reply can fail a case. A timeout or a broken connection panics, so it never
//! counts as a caught mutant.

use std::fmt::Debug;
use std::net::{Ipv4Addr, TcpListener};
use std::time::UNIX_EPOCH;

use redis::{Connection, Value};
use serde_json::json;
use tests::PATIENCE;
use tests::server::RedisServer;

use crate::case::{Case, State};

/// The real length in milliseconds of a simulated millisecond: almost three hours.
const SCALE: u64 = 10_000_000;

pub(crate) struct Runner {
    connection: Connection,
    /// The primary of a case that needs a replica. It never replies.
    primary: TcpListener,
    _server: RedisServer,
}

/// The hash of a script inside `wrapper.lua`.
pub(crate) struct Loaded(String);

struct Outcome {
    reply: String,
    state: State,
    /// One command on each line.
    commands: String,
    messages: Vec<String>,
    probes: Vec<String>,
    watches: Vec<String>,
}

impl Runner {
    pub(crate) async fn start() -> Self {
        let server = RedisServer::start().await;
        let connection = server.client().get_connection().unwrap();
        connection.set_read_timeout(Some(3 * PATIENCE)).unwrap();
        Self {
            connection,
            primary: TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap(),
            _server: server,
        }
    }

    /// Loads a script, or returns its syntax error.
    pub(crate) fn load(&mut self, script: &str) -> Result<Loaded, String> {
        let wrapped = include_str!("wrapper.lua").replace("SCRIPT", script);
        let mut load = redis::cmd("SCRIPT");
        match load.arg(("LOAD", wrapped)).query(&mut self.connection) {
            Err(error) if error.to_string().contains("Error compiling") => Err(error.to_string()),
            hash => Ok(Loaded(hash.unwrap())),
        }
    }

    pub(crate) fn unload_all(&mut self) {
        let mut flush = redis::cmd("SCRIPT");
        flush.arg("FLUSH").exec(&mut self.connection).unwrap();
    }

    fn has_command(&mut self, name: &str) -> bool {
        let mut info = redis::cmd("COMMAND");
        let found: Value = info
            .arg(("INFO", name))
            .query(&mut self.connection)
            .unwrap();
        found != Value::Array(vec![Value::Nil])
    }

    /// Returns the first difference between the outcome and the case.
    pub(crate) fn check(&mut self, script: &Loaded, case: &Case) -> Result<(), String> {
        if !case.only_with.iter().all(|name| self.has_command(name)) {
            return Ok(());
        }
        let found = self.run(script, case, None);
        compare("reply", &case.reply, &found.reply)?;
        compare("after", &case.after, &found.state)?;
        compare("messages", &case.messages, &found.messages)?;
        compare("probes", &case.probes, &found.probes)?;
        if !case.watches.iter().all(|key| found.watches.contains(key)) {
            compare("watches", &case.watches, &found.watches)?;
        }
        for (command, count) in &case.sends {
            let prefix = format!("{command} ");
            let matches = |sent: &&str| sent == command || sent.starts_with(&prefix);
            let sent = found.commands.lines().filter(matches).count();
            compare(&format!("sends {command}"), count, &sent)?;
        }
        for command in &case.requires {
            let reply = self.run(script, case, Some(command)).reply;
            compare(&format!("reply without {command}"), "error NOPERM", &reply)?;
        }
        Ok(())
    }

    fn run(&mut self, script: &Loaded, case: &Case, also_denied: Option<&String>) -> Outcome {
        let mut settings = json!({
            "now": case.time,
            "microseconds": case.microseconds,
            "real_now": UNIX_EPOCH.elapsed().unwrap().as_secs() * 1000,
            "scale": SCALE,
            "subscribers": case.subscribers,
        });
        let (mut set_up, mut tear_down) = (Vec::new(), Vec::new());
        for condition in &case.server {
            match condition.as_str() {
                "dragonfly" | "kvrocks" | "migrating" => settings[condition] = true.into(),
                "out of memory" => {
                    set_up.push("CONFIG SET maxmemory 1".to_owned());
                    tear_down.push("CONFIG SET maxmemory 0");
                }
                "replica" => {
                    let port = self.primary.local_addr().unwrap().port();
                    set_up.push(format!("REPLICAOF 127.0.0.1 {port}"));
                    tear_down.push("REPLICAOF NO ONE");
                }
                _ => panic!("unknown server `{condition}` in the case: {}", case.name),
            }
        }
        for command in case.denied.iter().chain(also_denied) {
            set_up.push(format!("ACL SETUSER default -{command}"));
            tear_down.push("ACL SETUSER default +@all");
        }
        if !case.channels.is_empty() {
            let channels = case.channels.join(" &");
            set_up.push(format!("ACL SETUSER default resetchannels &{channels}"));
            tear_down.push("ACL SETUSER default allchannels");
        }

        let words = |line: &str| {
            let mut command = redis::Cmd::new();
            command.arg(line.split(' ').collect::<Vec<_>>());
            command
        };
        let state = (include_str!("state.lua"), 0, SCALE);
        let mut batch = redis::pipe();
        batch.cmd("EVAL").arg(state).arg(&case.before).ignore();
        for line in set_up {
            batch.add_command(words(&line)).ignore();
        }
        batch.cmd("EVALSHA").arg(&script.0).arg(case.keys.len());
        batch.arg((&case.keys, settings.to_string(), &case.args));
        for line in tear_down {
            batch.add_command(words(line)).ignore();
        }
        batch.cmd("EVAL").arg(state);
        // The wrapper lets a script use no other keys.
        batch.cmd("DEL").arg(&case.keys).ignore();
        let ((commands, messages, probes, watches, reply), state) = batch
            .query(&mut self.connection)
            .unwrap_or_else(|error| panic!("cannot run the case: {}: {error}", case.name));
        Outcome {
            reply: describe(&reply),
            state,
            commands,
            messages,
            probes,
            watches,
        }
    }
}

fn compare<T>(what: &str, expected: &T, found: &T) -> Result<(), String>
where
    T: PartialEq + Debug + ?Sized,
{
    if expected == found {
        return Ok(());
    }
    Err(format!(
        "{what}\n  expected {expected:?}\n  found    {found:?}"
    ))
}

fn describe(reply: &Value) -> String {
    match reply {
        Value::Nil => "nil".to_owned(),
        Value::Int(number) => number.to_string(),
        Value::BulkString(text) => format!("'{}'", String::from_utf8_lossy(text)),
        Value::Array(items) => {
            let items: Vec<_> = items.iter().map(describe).collect();
            format!("[{}]", items.join(", "))
        }
        // The wrapper returns an error as a status.
        Value::SimpleString(error) => format!("error {}", error_code(error)),
        other => format!("{other:?}"),
    }
}

/// Returns the code of an error whose text depends on the server's version, or else the whole text.
fn error_code(error: &str) -> &str {
    let denials = ["can't run this command", "no permissions to run"];
    if denials.iter().any(|text| error.contains(text)) {
        return "NOPERM";
    }
    let mut codes = ["OOM", "READONLY", "WRONGTYPE"].into_iter();
    codes.find(|code| error.contains(code)).unwrap_or(error)
}
