//! The flags that select the server and the key prefix.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use lock_runtime::__private::DEFAULT_PREFIX;
use lock_runtime::{LockManager, Tls};

use crate::failure::{EXIT_USAGE, Failure, report};
use crate::parse_duration;
use crate::render::{printable, shell_quote};

const DEFAULT_URL: &str = "redis://127.0.0.1:6379";

#[derive(Args)]
#[command(next_help_heading = "Connection")]
pub(crate) struct ConnectionArgs {
    /// Connection URL: redis://, rediss://, unix://, redis+sentinel://, redis+cluster:// or
    /// redis+quorum://. `run` requires it, and the other commands default to 127.0.0.1:6379
    #[arg(long, env = "REDIS_URL", hide_env_values = true, global = true)]
    url: Option<String>,
    /// Key prefix that the service's lock manager uses, including its colon
    #[arg(long, global = true, default_value = DEFAULT_PREFIX)]
    prefix: String,
    /// Time limit for opening a connection [default: 1s]
    ///
    /// Use 3s for a job that must not miss its run, so that one lost packet does not fail it.
    #[arg(long, global = true, value_name = "DURATION", value_parser = parse_timeout)]
    connect_timeout: Option<Duration>,
    /// Time limit for each Redis command [default: 500ms]
    #[arg(long, global = true, value_name = "DURATION", value_parser = parse_timeout)]
    response_timeout: Option<Duration>,
    /// Trust the CA certificates in this PEM file instead of the system's
    #[arg(long, global = true, value_name = "FILE")]
    cacert: Option<PathBuf>,
    /// Client certificate, as a PEM file
    #[arg(long, global = true, value_name = "FILE")]
    client_cert: Option<PathBuf>,
    /// Private key of the client certificate, as a PEM file [default: the file of --client-cert]
    #[arg(long, global = true, value_name = "FILE")]
    client_key: Option<PathBuf>,
    /// Do not verify the server's certificate. Anyone who can intercept the connection can then
    /// read the password
    #[arg(long, global = true)]
    insecure: bool,
}

impl ConnectionArgs {
    fn url(&self) -> &str {
        self.url.as_deref().unwrap_or(DEFAULT_URL)
    }

    /// Fails unless the user has named a server. With the default, each host would lock on its own
    /// Redis, and all of them would run the job.
    pub(crate) fn require_url(&self) -> Result<(), Failure> {
        if self.url.as_ref().is_some_and(|url| !url.trim().is_empty()) {
            return Ok(());
        }
        Err(Failure::Other(
            EXIT_USAGE,
            "`run` needs the URL of the Redis server that all hosts share: pass --url redis://host:6379, or set \
             REDIS_URL (cron, systemd and sudo do not pass on your shell's variables)"
                .to_owned(),
        ))
    }

    pub(crate) async fn connect(&self) -> Result<LockManager, Failure> {
        self.connect_with(&self.prefix).await
    }

    /// Returns the prefix and the key with which a manager locks `text`, whose prefix is optional.
    pub(crate) fn split_key<'a>(&'a self, text: &'a str) -> (&'a str, &'a str) {
        match self.strip_prefix(text) {
            // This is a whole Redis key. A manager would reject the second prefix as a mistake.
            Some(key) if self.strip_prefix(key).is_some() => ("", text),
            key => (&self.prefix, key.unwrap_or(text)),
        }
    }

    pub(crate) async fn connect_with(&self, prefix: &str) -> Result<LockManager, Failure> {
        let mut builder = LockManager::builder().prefix(prefix).owner(owner());
        if let Some(timeout) = self.connect_timeout {
            builder = builder.connect_timeout(timeout);
        }
        if let Some(timeout) = self.response_timeout {
            builder = builder.response_timeout(timeout);
        }
        if let Some(tls) = self.tls()? {
            builder = builder.tls(tls);
        }
        Ok(builder.connect(self.url()).await?)
    }

    /// Returns `None` if no TLS flag was given.
    fn tls(&self) -> Result<Option<Tls>, Failure> {
        let mut tls = self
            .insecure
            .then(|| Tls::new().danger_accept_invalid_certs());
        if let Some(path) = &self.cacert {
            tls = Some(tls.unwrap_or_default().ca_pem(read("--cacert", path)?));
        }
        if let Some(path) = &self.client_cert {
            let certificate = read("--client-cert", path)?;
            let key = read("--client-key", self.client_key.as_ref().unwrap_or(path))?;
            tls = Some(tls.unwrap_or_default().client_pem(certificate, key));
        } else if self.client_key.is_some() {
            return Err(Failure::Other(
                EXIT_USAGE,
                "--client-key requires --client-cert".to_owned(),
            ));
        }
        Ok(tls)
    }

    /// Returns the shell-quoted flags that reach the same server and prefix in a suggested command.
    /// The URL is elided because it can contain a password, and so is a value that cannot be quoted.
    pub(crate) fn to_flags(&self) -> String {
        let mut flags = Vec::new();
        if !std::env::var("REDIS_URL").map_or(self.url() == DEFAULT_URL, |url| url == self.url()) {
            flags.push("--url … ".to_owned());
        }
        let path = |path: &Option<PathBuf>| path.as_ref().map(|path| path.display().to_string());
        let time =
            |time: Option<Duration>| time.map(|time| humantime::format_duration(time).to_string());
        for (flag, value) in [
            (
                "--prefix",
                Some(self.prefix.clone()).filter(|prefix| prefix != DEFAULT_PREFIX),
            ),
            ("--connect-timeout", time(self.connect_timeout)),
            ("--response-timeout", time(self.response_timeout)),
            ("--cacert", path(&self.cacert)),
            ("--client-cert", path(&self.client_cert)),
            ("--client-key", path(&self.client_key)),
        ] {
            if let Some(value) = value {
                let quoted = shell_quote(&value);
                flags.push(format!("{flag} {} ", quoted.as_deref().unwrap_or("…")));
            }
        }
        if self.insecure {
            flags.push("--insecure ".to_owned());
        }
        flags.concat()
    }

    /// Returns `text` without the prefix, or `None` if there is no prefix to remove.
    pub(crate) fn strip_prefix<'a>(&self, text: &'a str) -> Option<&'a str> {
        text.strip_prefix(&*self.prefix)
            .filter(|_| !self.prefix.is_empty())
    }

    /// Warns if the prefix or one of `arguments` is in single quotes, which cmd.exe does not remove.
    pub(crate) fn report_single_quotes(&self, arguments: &[&str]) {
        for text in arguments.iter().copied().chain([&*self.prefix]) {
            if text.starts_with('\'') && text.ends_with('\'') {
                report(format!(
                    "warning: cmd.exe keeps the single quotes of {text}, so it does not refer to the same lock as \
                     without them: use double quotes"
                ));
            }
        }
    }

    /// Rejects a key that looks like another one, such as a line from a Windows text file. It would
    /// be free while the intended lock is held.
    pub(crate) fn check_key(&self, key: &str) -> Result<(), Failure> {
        let is_invisible =
            |c: &char| c.is_control() || matches!(c, '\u{feff}' | '\u{200b}' | '\u{2060}');
        let full = format!("{}{key}", self.prefix);
        let mut ends = key.chars().take(1).chain(key.chars().last());
        let found = full.chars().find(is_invisible);
        match found.or_else(|| ends.find(|c| c.is_whitespace())) {
            None => Ok(()),
            Some(c) => Err(Failure::Other(
                EXIT_USAGE,
                format!(
                    "the key {full:?} has a stray space or invisible character (U+{:04X}), which makes it a different \
                     lock: remove it, and check the line endings and byte order mark of the file that it came from",
                    u32::from(c)
                ),
            )),
        }
    }
}

fn parse_timeout(text: &str) -> Result<Duration, String> {
    let timeout = parse_duration(text)?;
    if timeout.is_zero() {
        Err("a timeout must be longer than 0".to_owned())
    } else {
        Ok(timeout)
    }
}

fn read(flag: &str, path: &Path) -> Result<Vec<u8>, Failure> {
    std::fs::read(path).map_err(|error| {
        Failure::Other(
            EXIT_USAGE,
            format!(
                "cannot read {flag} {}: {error}",
                printable(&path.to_string_lossy())
            ),
        )
    })
}

/// Returns the owner that identifies this program and host in lock tokens.
fn owner() -> String {
    let host = std::env::var("HOSTNAME")
        .or_else(|_| std::env::var("COMPUTERNAME"))
        .ok()
        .or_else(|| std::fs::read_to_string("/etc/hostname").ok());
    format!("redis-lock@{}", host.as_deref().map_or("?", str::trim))
}
