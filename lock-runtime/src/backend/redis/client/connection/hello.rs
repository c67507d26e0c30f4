//! Parses the reply to `HELLO`.

use redis::Value;

/// A server's description of itself. The fields are `None` if the server or a proxy does not report
/// them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Hello {
    pub(crate) mode: Option<ServerMode>,
    pub(crate) role: Option<Role>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ServerMode {
    Standalone,
    Cluster,
    Sentinel,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    Primary,
    Replica,
}

impl Hello {
    /// Accepts a RESP3 map, or the flat list of names and values that RESP2 uses.
    pub(crate) fn parse(reply: &Value) -> Self {
        let mut hello = Self::default();
        for (name, value) in reply.as_map_iter().into_iter().flatten() {
            match (text(name), text(value)) {
                (Some("mode"), Some("standalone")) => hello.mode = Some(ServerMode::Standalone),
                (Some("mode"), Some("cluster")) => hello.mode = Some(ServerMode::Cluster),
                (Some("mode"), Some("sentinel")) => hello.mode = Some(ServerMode::Sentinel),
                (Some("role"), Some("master" | "primary")) => hello.role = Some(Role::Primary),
                (Some("role"), Some("replica" | "slave")) => hello.role = Some(Role::Replica),
                _ => {}
            }
        }
        hello
    }
}

fn text(value: &Value) -> Option<&str> {
    match value {
        Value::BulkString(bytes) => std::str::from_utf8(bytes).ok(),
        Value::SimpleString(text) => Some(text),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_maps_and_flat_lists() {
        let bulk = |text: &str| Value::BulkString(text.as_bytes().to_vec());
        let replica = Hello {
            mode: Some(ServerMode::Standalone),
            role: Some(Role::Replica),
        };
        let map = vec![
            (bulk("role"), bulk("replica")),
            (bulk("mode"), bulk("standalone")),
        ];
        assert_eq!(Hello::parse(&Value::Map(map)), replica);
        let list = [
            bulk("proto"),
            Value::Int(2),
            bulk("mode"),
            bulk("cluster"),
            bulk("role"),
            bulk("master"),
        ];
        let primary = Hello {
            mode: Some(ServerMode::Cluster),
            role: Some(Role::Primary),
        };
        assert_eq!(Hello::parse(&Value::Array(list.to_vec())), primary);
        assert_eq!(Hello::parse(&Value::Okay), Hello::default());
    }

    #[test]
    fn parses_simple_strings() {
        let answer = redis::parse_redis_value(b"%1\r\n+role\r\n+replica\r\n").unwrap();
        assert_eq!(Hello::parse(&answer).role, Some(Role::Replica));
    }
}
