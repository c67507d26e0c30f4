//! Doubles of Envoy, Predixy and Codis. Each gives the replies of the real program to commands
//! without keys, and forwards the others to one server.

use crate::proxy::{Command, Fault, Proxy};
use crate::server::RedisServer;

/// Envoy's reply to `HELLO 3`, without the final line break.
pub const ENVOY_HELLO: &str =
    "%3\r\n+server\r\n+envoy-redis-proxy\r\n+proto\r\n:3\r\n+role\r\n+master";

/// The proxy that a double imitates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Double {
    /// Envoy 1.37 to 1.39, which forwards a `HELLO` without a version.
    Envoy,
    /// Envoy 1.40 with `protocol_version: RESP3`.
    EnvoyResp3,
    /// Predixy.
    Predixy,
    /// Codis.
    Codis,
}

/// Every double.
pub const ALL: [Double; 4] = [
    Double::Envoy,
    Double::EnvoyResp3,
    Double::Predixy,
    Double::Codis,
];

impl Double {
    /// Starts the double in front of `server`.
    #[must_use]
    pub fn start(self, server: &RedisServer) -> Proxy {
        let (hello, client) = match self {
            Self::Envoy => (
                "-NOPROTO unsupported protocol version",
                "-ERR unknown command 'CLIENT', with args beginning with: SETINFO",
            ),
            Self::EnvoyResp3 => (ENVOY_HELLO, "-ERR CLIENT subcommand is not supported"),
            Self::Predixy => (
                "-ERR unknown command 'hello'",
                "-ERR unknown command 'client'",
            ),
            Self::Codis => (
                "-ERR unknown command 'HELLO'",
                "-ERR handle request, command 'CLIENT' is not allowed",
            ),
        };
        let reply = |text| Fault::Reply(format!("{text}\r\n").into_bytes());
        let proxy = Proxy::start(server.port());
        proxy.every_where(|command| command.words() == ["HELLO", "3"], reply(hello));
        proxy.every("CLIENT", reply(client));
        proxy.every("SUBSCRIBE", reply("-ERR unknown command 'SUBSCRIBE'"));
        if self.is_envoy() {
            let arity = "-wrong number of arguments for 'EVAL' command";
            proxy.every_where(Command::is_script_probe, reply(arity));
        }
        proxy
    }

    fn is_envoy(self) -> bool {
        matches!(self, Self::Envoy | Self::EnvoyResp3)
    }
}
