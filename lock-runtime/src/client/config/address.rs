//! Parses connection URLs.
//!
//! ```text
//! redis://[user:password@]host[:port][/db]          one server (also unix:///path)
//! redis+sentinel://[user:password@]s1,s2,s3/NAME[/db][?sentinel_user=&sentinel_password=&sentinel_tls=]
//! redis+cluster://[user:password@]n1,n2,n3
//! redis+quorum://[user:password@]a,b,c[/db]
//! ```
//!
//! `rediss` instead of `redis` selects TLS; `valkey` and `valkeys` are aliases. A URL with several
//! servers is split into one URL for each server, which the `redis` crate parses. [`options`]
//! parses the query string of every form.
//!
//! No error quotes a part of the URL that could belong to a password.

mod escapes;
mod foreign;
mod options;
pub(super) mod pasted;

use ::redis::{Client, ConnectionAddr, ConnectionInfo, ProtocolVersion};
use percent_encoding::percent_decode_str;

use crate::types::error::{StoreError, StoreErrorKind};
use escapes::Escaped;
use options::{Options, Query, conflict};

const REDIS_PORT: u16 = 6379;
const SENTINEL_PORT: u16 = 26379;

/// The servers that a URL names.
#[derive(Debug)]
pub(crate) enum Address {
    Single(ConnectionInfo),
    Sentinel(SentinelAddress),
    /// Seed nodes, which all have the same credentials.
    Cluster(Vec<ConnectionInfo>),
    Quorum(Vec<ConnectionInfo>),
}

/// Sentinels and the primary that they monitor.
#[derive(Debug)]
pub(crate) struct SentinelAddress {
    pub(crate) sentinels: Vec<ConnectionInfo>,
    /// The primary's name in the Sentinel configuration.
    pub(crate) name: String,
    /// Credentials, database and TLS of the data servers. Its address is unused.
    pub(crate) data: ConnectionInfo,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Single,
    Unix,
    Sentinel,
    Cluster,
    Quorum,
}

impl Address {
    /// Parses a URL, and calls `warn` with a message for each ignored option that the user may rely
    /// on.
    pub(crate) fn parse(url: &str, warn: fn(&str)) -> Result<Self, StoreError> {
        let url = pasted::clean(url);
        let parsed = Self::parse_clean(&url, false);
        let (address, warnings) = match Escaped::find(&url) {
            Some(escaped) => escaped.review(parsed)?,
            None => parsed?,
        };
        for warning in warnings {
            warn(&warning);
        }
        Ok(address)
    }

    /// Returns the address and the warnings. With `is_lenient`, a URL with several servers may have
    /// the same unknown and unsupported options as a single-server URL.
    fn parse_clean(url: &str, is_lenient: bool) -> Result<(Self, Vec<String>), StoreError> {
        let (scheme, rest) = url.split_once(':').unwrap_or_default();
        let (kind, tls) = parse_scheme(scheme).ok_or_else(|| pasted::not_a_url(url))?;
        let (location, query) = rest.split_once('?').unwrap_or((rest, ""));
        if pasted::is_option_list(location) {
            return Err(pasted::not_a_url(url));
        }
        // A socket path may contain any character.
        if kind != Kind::Unix {
            check_secrets(rest)?;
        }
        let query = Query::parse(query, kind, tls)?;
        let tls = tls || query.selects_tls();
        if tls && kind != Kind::Sentinel && rest.contains('#') {
            return Err(configuration(
                "the Redis URL has a `#` fragment: remove it; `LockManagerBuilder::tls` configures certificate verification",
            ));
        }
        let address = match kind {
            Kind::Single => tcp_server(tls, location, &query.data).map(Self::Single),
            Kind::Unix => unix_server(location, &query.data).map(Self::Single),
            Kind::Sentinel => ServerList::split(tls, location)?
                .sentinel(&query)
                .map(Self::Sentinel),
            Kind::Cluster => ServerList::split(tls, location)?
                .cluster(&query.data)
                .map(Self::Cluster),
            Kind::Quorum => ServerList::split(tls, location)?
                .quorum(&query.data)
                .map(Self::Quorum),
        }?;
        let server = match &address {
            Self::Single(server) | Self::Sentinel(SentinelAddress { data: server, .. }) => server,
            Self::Cluster(servers) | Self::Quorum(servers) => {
                servers.first().ok_or_else(StoreError::no_servers)?
            }
        };
        let is_lenient = is_lenient || matches!(kind, Kind::Single | Kind::Unix);
        let warnings = query.review(server, is_lenient)?;
        Ok((address, warnings))
    }

    /// Returns the servers that the URL lists.
    pub(crate) fn servers(&self) -> &[ConnectionInfo] {
        match self {
            Self::Single(server) => std::slice::from_ref(server),
            Self::Sentinel(SentinelAddress {
                sentinels: servers, ..
            })
            | Self::Cluster(servers)
            | Self::Quorum(servers) => servers,
        }
    }

    /// Returns `true` if a connection to any of the servers uses TLS.
    pub(crate) fn has_tls(&self) -> bool {
        let is_tls = |info: &ConnectionInfo| matches!(info.addr(), ConnectionAddr::TcpTls { .. });
        self.servers().iter().any(is_tls)
            || matches!(self, Self::Sentinel(address) if is_tls(&address.data))
    }
}

/// Advice for a TLS connection that fails the way it does on a port without TLS.
pub(crate) const NOT_TLS_HINT: &str = "if this port does not use TLS, use the server's TLS port, or write redis:// without TLS options to connect without encryption";

/// Advice for a Sentinel URL with a `#`.
pub(crate) const LETTUCE_HINT: &str = "a Sentinel URL has the primary's name in its path: write /NAME/DB instead of /DB#NAME, which is Lettuce's form";

/// Parses the URL of one server.
pub(crate) fn single(url: &str, warn: fn(&str)) -> Result<ConnectionInfo, StoreError> {
    match Address::parse(url, warn)? {
        Address::Single(server) => Ok(server),
        _ => Err(configuration(
            "each URL of a quorum must name one server: write redis://host:6379",
        )),
    }
}

/// Checks that a quorum has an odd number of servers, at least 3, with different addresses.
pub(crate) fn quorum(servers: Vec<ConnectionInfo>) -> Result<Vec<ConnectionInfo>, StoreError> {
    let count = servers.len();
    if count < 3 || count.is_multiple_of(2) {
        return Err(configuration(&format!(
            "a quorum needs an odd number of servers, at least 3, but this one has {count}"
        )));
    }
    for (index, server) in servers.iter().enumerate() {
        if servers[..index]
            .iter()
            .any(|other| other.addr() == server.addr())
        {
            return Err(configuration(&format!(
                "{} is named twice: each server of a quorum has one vote",
                server.addr()
            )));
        }
    }
    Ok(servers)
}

/// Returns the kind of URL and whether it uses TLS, or `None` for an unsupported scheme.
fn parse_scheme(scheme: &str) -> Option<(Kind, bool)> {
    let scheme = scheme.to_ascii_lowercase();
    if ["unix", "redis+unix", "valkey+unix"].contains(&scheme.as_str()) {
        return Some((Kind::Unix, false));
    }
    let (base, kind) = match scheme.split_once(['+', '-']) {
        None => (scheme.as_str(), Kind::Single),
        Some((base, "sentinel")) => (base, Kind::Sentinel),
        Some((base, "cluster")) => (base, Kind::Cluster),
        Some((base, "quorum")) => (base, Kind::Quorum),
        Some(_) => return None,
    };
    match base {
        "redis" | "valkey" => Some((kind, false)),
        "rediss" | "valkeys" => Some((kind, true)),
        _ => None,
    }
}

/// Parses `//[user:password@]host[:port][/db]`.
fn tcp_server(tls: bool, location: &str, options: &Options) -> Result<ConnectionInfo, StoreError> {
    if tls
        && cfg!(not(any(
            feature = "tls-rustls-ring",
            feature = "tls-rustls-aws-lc",
            feature = "tls-native"
        )))
    {
        return Err(configuration(
            "the Redis URL requires TLS: enable the lock-runtime feature tls-rustls-ring, tls-rustls-aws-lc or \
             tls-native",
        ));
    }
    let rest = location.strip_prefix("//").unwrap_or(location);
    let rest = rest.split_once('#').map_or(rest, |(rest, _)| rest);
    let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
    let (credentials, host) = authority.rsplit_once('@').unwrap_or(("", authority));
    percent_decode(credentials)?;
    let database = path.trim_matches('/');
    let invalid =
        |problem| configuration(&format!("the Redis URL {problem}: {}", pasted::URL_FORMS));
    // The URL parser accepts most of these characters, and connect errors show the host.
    if rest.contains("://") && !database.is_empty() && database.parse::<u32>().is_err() {
        return Err(pasted::second_scheme(rest));
    } else if host.contains(['$', '{', '<']) {
        return Err(invalid(
            "contains a variable or placeholder that was not replaced",
        ));
    } else if host.contains(['=', '&', ';', ' ', '"', '\'']) {
        return Err(invalid(
            "has extra text after its host (options follow a `?`)",
        ));
    } else if host.contains(',') {
        return Err(invalid("lists several servers, but its scheme is for one"));
    } else if host.is_empty() {
        return Err(invalid("has no host"));
    } else if !database.is_empty() && database.parse::<u32>().is_err() {
        return Err(invalid("has a path that is not a database number"));
    }
    // The crate's own message may quote the URL, including the password.
    let client = Client::open(format!("{}:{location}", if tls { "rediss" } else { "redis" })).map_err(|_| {
        invalid("is malformed, or has an invalid host or port (IPv6 addresses need brackets; 0.0.0.0 is not a host)")
    })?;
    let info = client.get_connection_info();
    if !database.is_empty()
        && options
            .database
            .is_some_and(|db| i64::from(db) != info.redis_settings().db())
    {
        return Err(conflict("db"));
    }
    Ok(apply(info.clone(), options))
}

/// Parses `///path`.
fn unix_server(location: &str, options: &Options) -> Result<ConnectionInfo, StoreError> {
    if !cfg!(unix) {
        return Err(configuration(
            "this system has no Unix sockets: write redis://host:port",
        ));
    }
    if options.tls == Some(true) {
        return Err(configuration(
            "a Unix socket cannot use TLS: remove the `ssl` or `tls` option from the Redis URL",
        ));
    }
    let invalid = || {
        configuration(
            "the Redis URL is not a valid Unix socket URL: write unix:///absolute/path, optionally followed by \
             ?db=2&user=name&pass=password",
        )
    };
    // The `redis` crate would ignore credentials before the path.
    let authority = location
        .strip_prefix("//")
        .and_then(|rest| rest.split('/').next());
    if authority.is_some_and(|authority| authority.contains(['@', ':'])) {
        return Err(invalid());
    }
    // Connect errors show the path.
    if location.contains("&pass") {
        return Err(invalid());
    }
    let client = Client::open(format!("unix:{location}")).map_err(|_| invalid())?;
    Ok(apply(client.get_connection_info().clone(), options))
}

/// Applies the query options. The protocol is RESP3 unless they select RESP2. Credentials before
/// `@` take precedence.
fn apply(info: ConnectionInfo, options: &Options) -> ConnectionInfo {
    let protocol = if options.resp2 == Some(true) {
        ProtocolVersion::RESP2
    } else {
        ProtocolVersion::RESP3
    };
    let mut settings = info.redis_settings().clone().set_protocol(protocol);
    if let Some(database) = options.database {
        settings = settings.set_db(database.into());
    }
    if let (None, Some(user)) = (settings.username(), &options.user) {
        settings = settings.set_username(user);
    }
    if let (None, Some(password)) = (settings.password(), &options.password) {
        settings = settings.set_password(password);
    }
    info.set_redis_settings(settings)
}

/// The parts of a URL that names several servers.
struct ServerList<'a> {
    tls: bool,
    /// Includes the `@`.
    credentials: &'a str,
    hosts: Vec<&'a str>,
    path: Vec<&'a str>,
}

impl<'a> ServerList<'a> {
    fn split(tls: bool, location: &'a str) -> Result<Self, StoreError> {
        let rest = location.strip_prefix("//").unwrap_or_default();
        let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
        let (credentials, hosts) =
            authority.split_at(authority.rfind('@').map_or_default(|at| at + 1));
        let hosts: Vec<_> = hosts.split(',').map(str::trim).collect();
        if hosts.iter().any(|host| host.is_empty()) {
            return Err(configuration(
                "the Redis URL names no server, or has an extra comma: write host:port,host:port,host:port after `://`",
            ));
        }
        // For example `redis+quorum://redis://a,redis://b,redis://c`.
        if rest.contains("://") {
            return Err(pasted::second_scheme(rest));
        }
        let path = path.split('/').filter(|part| !part.is_empty()).collect();
        Ok(Self {
            tls,
            credentials,
            hosts,
            path,
        })
    }

    fn sentinel(self, query: &Query) -> Result<SentinelAddress, StoreError> {
        let Some((name, database)) = self.path.split_first() else {
            if self.hosts.iter().any(|host| host.contains('#')) {
                return Err(configuration(LETTUCE_HINT));
            }
            return Err(configuration(
                "the Redis URL does not name the primary: write \
                 redis+sentinel://host:26379,host:26379,host:26379/NAME, where NAME follows `sentinel monitor` in \
                 the Sentinel configuration",
            ));
        };
        // Connect errors show the name.
        if name.contains("password=") {
            return Err(configuration(
                "the options of the Redis URL must follow a `?`",
            ));
        }
        let data = self
            .servers(REDIS_PORT, database, &query.data)?
            .swap_remove(0);
        let name = percent_decode(name)?;
        let sentinels = Self {
            tls: query.sentinel.tls.unwrap_or(self.tls),
            credentials: "",
            ..self
        };
        Ok(SentinelAddress {
            sentinels: sentinels.servers(SENTINEL_PORT, &[], &query.sentinel)?,
            name,
            data,
        })
    }

    fn cluster(self, options: &Options) -> Result<Vec<ConnectionInfo>, StoreError> {
        if self.path.iter().any(|database| *database != "0")
            || options.database.is_some_and(|db| db != 0)
        {
            return Err(configuration(
                "the Redis URL selects a database, but Redis Cluster has only database 0: remove the path or `db`",
            ));
        }
        self.servers(REDIS_PORT, &[], options)
    }

    fn quorum(self, options: &Options) -> Result<Vec<ConnectionInfo>, StoreError> {
        quorum(self.servers(REDIS_PORT, &self.path, options)?)
    }

    fn servers(
        &self,
        default_port: u16,
        path: &[&str],
        options: &Options,
    ) -> Result<Vec<ConnectionInfo>, StoreError> {
        // It would hide the port or the database of one server.
        if !path.is_empty() && self.hosts.iter().any(|host| host.contains('#')) {
            return Err(configuration(
                "the Redis URL has a `#` in its list of servers: remove it",
            ));
        }
        let server = |host: &&str| {
            let has_port = host
                .rsplit_once(':')
                .is_some_and(|(_, port)| !port.ends_with(']'));
            let port = if has_port {
                String::new()
            } else {
                format!(":{default_port}")
            };
            tcp_server(
                self.tls,
                &format!("//{}{host}{port}/{}", self.credentials, path.join("/")),
                options,
            )
        };
        self.hosts.iter().map(server).collect()
    }
}

fn percent_decode(text: &str) -> Result<String, StoreError> {
    percent_decode_str(text)
        .decode_utf8()
        .map(String::from)
        .map_err(|_| {
            configuration(
                "the Redis URL has percent-encoded text that is not UTF-8: write `%` as `%25`",
            )
        })
}

pub(crate) fn configuration(text: &str) -> StoreError {
    StoreError::new(StoreErrorKind::Configuration, text)
}

/// Rejects a raw `/`, `?` or `#` in a password, and an encoded `@` before the host. A URL parser
/// would read part of the credentials as the host and port, which errors show. `rest` is the URL
/// after its scheme.
fn check_secrets(rest: &str) -> Result<(), StoreError> {
    let rest = rest.trim_start_matches('/');
    let (authority, rest) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
    let host = authority
        .rsplit_once('@')
        .map_or(authority, |(_, host)| host);
    if rest.contains('@') || host.contains('%') {
        return Err(configuration(
            "the Redis URL is ambiguous about where the password ends: percent-encode the user and the password \
             (`#` is `%23`, `/` is `%2F`, `?` is `%3F`, `@` is `%40`) but not the `@` before the host, and remove \
             any trailing comment",
        ));
    }
    Ok(())
}

/// Returns the host of a TCP address, or an empty string for a Unix socket.
pub(crate) fn host_of(address: &ConnectionAddr) -> String {
    match address {
        ConnectionAddr::Tcp(host, _) | ConnectionAddr::TcpTls { host, .. } => host.clone(),
        _ => String::new(),
    }
}

#[cfg(test)]
mod tests;
