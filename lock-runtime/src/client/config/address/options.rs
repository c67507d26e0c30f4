//! The query string of a connection URL.
//!
//! This module reads the options that the manager obeys, and collects the others for
//! [`foreign`](super::foreign).

use ::redis::{ConnectionAddr, ConnectionInfo};
use percent_encoding::percent_decode_str;

use super::foreign::{Encryption, Foreign, is_false, normalize};
use super::{Kind, configuration, percent_decode};
use crate::types::error::StoreError;

/// What other formats write between options.
const SEPARATORS: [char; 5] = [';', ',', '?', ' ', '&'];

/// The options that apply to a connection.
#[derive(Default)]
pub(super) struct Options {
    pub(super) database: Option<u32>,
    pub(super) tls: Option<bool>,
    pub(super) user: Option<String>,
    pub(super) password: Option<String>,
    pub(super) resp2: Option<bool>,
}

/// A parsed query string.
#[derive(Default)]
pub(super) struct Query {
    /// Options for the data servers.
    pub(super) data: Options,
    pub(super) sentinel: Options,
    /// An option asks for a verified certificate, which implies TLS unless `ssl` is `false`.
    wants_verification: bool,
    foreign: Vec<Foreign>,
}

impl Query {
    pub(super) fn parse(query: &str, kind: Kind, is_tls_scheme: bool) -> Result<Self, StoreError> {
        let (query, fragment) = query
            .split_once('#')
            .map_or((query, None), |(query, rest)| (query, Some(rest)));
        let mut parsed = Self::default();
        for option in query.split('&').filter(|option| !option.is_empty()) {
            parsed.read(option, kind, is_tls_scheme)?;
        }
        if fragment.is_some() && parsed.has_password() {
            return Err(configuration(
                "the Redis URL has a `#` among its options: write it as `%23`, or remove it",
            ));
        }
        parsed.add_nested(fragment.unwrap_or_default());
        Ok(parsed)
    }

    pub(super) fn selects_tls(&self) -> bool {
        self.data.tls.unwrap_or(self.wants_verification)
    }

    /// Returns a warning for each option that matters but has no effect on `server`, the URL's data
    /// server.
    pub(super) fn review(
        &self,
        server: &ConnectionInfo,
        is_lenient: bool,
    ) -> Result<Vec<String>, StoreError> {
        let mut warnings = Vec::new();
        let encryption = self.encryption(server);
        for option in &self.foreign {
            warnings.extend(option.review(server, encryption, is_lenient)?);
        }
        let used = server.redis_settings();
        for (name, option, used) in [
            ("username", &self.data.user, used.username()),
            ("password", &self.data.password, used.password()),
        ] {
            if option.is_some() && option.as_deref() != used {
                warnings.push(format!(
                    "the option `{name}` in the Redis URL is ignored: the one before `@` is used"
                ));
            }
        }
        Ok(warnings)
    }

    fn encryption(&self, server: &ConnectionInfo) -> Encryption {
        let is_declined =
            self.data.tls == Some(false) || self.foreign.iter().any(Foreign::turns_tls_off);
        match server.addr() {
            ConnectionAddr::TcpTls { .. } => Encryption::Used,
            ConnectionAddr::Tcp(..) if !is_declined => Encryption::Unstated,
            _ if self.sentinel.tls == Some(true) => Encryption::Used,
            _ => Encryption::Declined,
        }
    }

    fn has_password(&self) -> bool {
        self.data.password.is_some() || self.sentinel.password.is_some()
    }

    fn read(&mut self, option: &str, kind: Kind, is_tls_scheme: bool) -> Result<(), StoreError> {
        let (name, raw) = option.split_once('=').unwrap_or((option, ""));
        // The `redis` crate defines the Unix socket form, and reads `+` as a space there.
        let raw = if kind == Kind::Unix {
            raw.replace('+', " ")
        } else {
            raw.to_owned()
        };
        let value = percent_decode_str(&raw).decode_utf8_lossy();
        let name = percent_decode_str(name).decode_utf8_lossy();
        let name = name.trim();
        let key = normalize(name);
        let (data, sentinel) = (&mut self.data, &mut self.sentinel);
        match key.as_str() {
            "ssl" | "tls" if !is_tls_scheme && !option.contains('=') => {
                Err(invalid(name, "true or false"))
            }
            // A configuration template such as `db=${REDIS_DB}` gives an empty value if its
            // variable is not set. The option then counts as absent.
            "db" | "database" | "defaultdatabase" | "ssl" | "tls" | "user" | "username"
            | "pass" | "password" | "sentineluser" | "sentinelusername" | "sentinelpassword"
                if value.is_empty() =>
            {
                Ok(())
            }
            // The name of a database in another system.
            "database" if !value.contains(|c: char| c.is_ascii_digit()) => {
                self.add_foreign(name, Some(&value));
                Ok(())
            }
            "db" | "database" | "defaultdatabase" => {
                let database = value
                    .parse()
                    .map_err(|_| invalid(name, "a database number"))?;
                set(&mut data.database, database, name)
            }
            "ssl" | "tls" if !is_tls_scheme => set(
                &mut data.tls,
                !is_false(&value) && boolean(name, &value)?,
                name,
            ),
            "user" | "username" => set(&mut data.user, percent_decode(&raw)?, name),
            "pass" | "password" => set(&mut data.password, percent_decode(&raw)?, name),
            "protocol" => match value.to_ascii_lowercase().as_str() {
                "2" | "resp2" => set(&mut data.resp2, true, name),
                "3" | "resp3" => set(&mut data.resp2, false, name),
                _ => Err(invalid(name, "2 or 3")),
            },
            "sentineluser" | "sentinelusername" if kind == Kind::Sentinel => {
                set(&mut sentinel.user, percent_decode(&raw)?, name)
            }
            "sentinelpassword" if kind == Kind::Sentinel => {
                set(&mut sentinel.password, percent_decode(&raw)?, name)
            }
            "sentineltls" if kind == Kind::Sentinel => {
                set(&mut sentinel.tls, boolean(name, &value)?, name)
            }
            _ if kind != Kind::Unix && requires_verification(&key, &normalize(&value)) => {
                self.wants_verification = true;
                Ok(())
            }
            _ => {
                self.add_foreign(name, option.contains('=').then_some(&value));
                Ok(())
            }
        }
    }

    fn add_foreign(&mut self, name: &str, value: Option<&str>) {
        let is_flag = value.is_none();
        let value = value.unwrap_or_default();
        let rest = value.split_once(SEPARATORS).unwrap_or_default().1;
        // The value of `ssl_verify = true` is not empty.
        let value = value
            .trim_start()
            .split(SEPARATORS)
            .next()
            .unwrap_or_default();
        let option = Foreign {
            is_flag,
            ..self.foreign(name, value, false)
        };
        let is_secret = option.is_secret();
        self.foreign.push(option);
        if !is_secret {
            self.add_nested(rest);
        }
    }

    /// Collects the options in text that follows the wrong separator.
    fn add_nested(&mut self, text: &str) {
        for (name, value) in text
            .split(SEPARATORS)
            .filter_map(|option| option.split_once('='))
        {
            self.foreign.push(self.foreign(name, value, true));
        }
    }

    fn foreign(&self, name: &str, value: &str, is_nested: bool) -> Foreign {
        Foreign {
            name: name.to_owned(),
            value: value.to_owned(),
            is_flag: false,
            follows_password: self.has_password() || self.foreign.iter().any(Foreign::is_secret),
            is_nested,
        }
    }
}

/// Returns `true` for the options with which other clients turn certificate verification on.
fn requires_verification(key: &str, value: &str) -> bool {
    matches!(
        (key, value),
        (
            "sslcertreqs",
            "required" | "certrequired" | "sslcertrequired"
        ) | ("sslcheckhostname", "true")
            | ("verifypeer", "full" | "true")
            | ("skipverify", "false")
    )
}

fn boolean(name: &str, value: &str) -> Result<bool, StoreError> {
    match value.to_ascii_lowercase().as_str() {
        "true" | "1" | "yes" | "on" => Ok(true),
        "false" | "0" | "no" | "off" => Ok(false),
        _ => Err(invalid(name, "true or false")),
    }
}

fn set<T: PartialEq>(option: &mut Option<T>, value: T, name: &str) -> Result<(), StoreError> {
    if option.as_ref().is_some_and(|earlier| *earlier != value) {
        return Err(conflict(name));
    }
    *option = Some(value);
    Ok(())
}

pub(super) fn conflict(name: &str) -> StoreError {
    configuration(&format!(
        "the option `{name}` contradicts another part of the Redis URL: remove one of them"
    ))
}

fn invalid(name: &str, expected: &str) -> StoreError {
    configuration(&format!(
        "the option `{name}` in the Redis URL must be {expected}"
    ))
}
