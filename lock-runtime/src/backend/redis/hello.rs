//! What a server says of itself: the answer to `HELLO`.

use redis::Value;

/// What is known of a server. Nothing where it knows no `HELLO`, or a proxy answers for it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Hello {
    pub(super) mode: Option<ServerMode>,
    pub(super) role: Option<Role>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ServerMode {
    Standalone,
    Cluster,
    Sentinel,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Primary,
    Replica,
}

impl Hello {
    /// Reads the answer to `HELLO`: a map, or without RESP3 a flat list of name, value, name, value.
    pub(super) fn parse(answer: &Value) -> Self {
        let mut hello = Self::default();
        match answer {
            Value::Map(pairs) => pairs.iter().for_each(|(name, value)| hello.note(name, value)),
            Value::Array(flat) => flat.chunks_exact(2).for_each(|pair| hello.note(&pair[0], &pair[1])),
            _ => {}
        }
        hello
    }

    fn note(&mut self, name: &Value, value: &Value) {
        match (text(name), text(value)) {
            (Some("mode"), Some("standalone")) => self.mode = Some(ServerMode::Standalone),
            (Some("mode"), Some("cluster")) => self.mode = Some(ServerMode::Cluster),
            (Some("mode"), Some("sentinel")) => self.mode = Some(ServerMode::Sentinel),
            (Some("role"), Some("master" | "primary")) => self.role = Some(Role::Primary),
            (Some("role"), Some("replica" | "slave")) => self.role = Some(Role::Replica),
            _ => {}
        }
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
    fn both_forms_of_the_answer_are_read() {
        let bulk = |text: &str| Value::BulkString(text.as_bytes().to_vec());
        let replica = Hello { mode: Some(ServerMode::Standalone), role: Some(Role::Replica) };
        let map = vec![(bulk("role"), bulk("replica")), (bulk("mode"), bulk("standalone"))];
        assert_eq!(Hello::parse(&Value::Map(map)), replica);
        let list =
            [bulk("proto"), Value::Int(2), bulk("mode"), bulk("cluster"), bulk("role"), bulk("master")];
        let primary = Hello { mode: Some(ServerMode::Cluster), role: Some(Role::Primary) };
        assert_eq!(Hello::parse(&Value::Array(list.to_vec())), primary);
        assert_eq!(Hello::parse(&Value::Okay), Hello::default());
    }

    /// Promise 4: a compatible server may answer with them.
    #[test]
    fn simple_strings_are_read_too() {
        let answer = redis::parse_redis_value(b"%1\r\n+role\r\n+replica\r\n").unwrap();
        assert_eq!(Hello::parse(&answer).role, Some(Role::Replica));
    }
}
