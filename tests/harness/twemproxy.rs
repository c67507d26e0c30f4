//! A real twemproxy in front of one or more servers.

use std::fs::{self, File};
use std::net::TcpStream;
use std::process::Command;
use std::slice;

use crate::process::Process;
use crate::server::RedisServer;
use crate::{PATIENCE, TempDir, eventually, free_port, temp_dir};

/// A twemproxy process. If it is not installed, `tests/run.sh` leaves out the tests with
/// `through_twemproxy` in their names.
pub struct Twemproxy {
    /// The loopback port on which it listens.
    pub port: u16,
    _process: Process,
    _directory: TempDir,
}

impl Twemproxy {
    /// Starts twemproxy in front of one server.
    pub async fn start(server: &RedisServer, password: Option<&str>) -> Self {
        let auth = password.map(|password| format!("  redis_auth: {password}\n"));
        Self::start_with(slice::from_ref(server), &auth.unwrap_or_default()).await
    }

    /// Starts twemproxy in front of `shards`. `settings` are indented lines of the pool's
    /// configuration.
    ///
    /// # Panics
    ///
    /// If twemproxy is not installed or does not start.
    pub async fn start_with(shards: &[RedisServer], settings: &str) -> Self {
        let port = free_port();
        let directory = temp_dir();
        let config = directory.path().join("nutcracker.yml");
        // twemproxy orders the shards by name, so the names make routing independent of the ports.
        let line = |(at, shard): (_, &RedisServer)| {
            format!("    - 127.0.0.1:{}:1 shard{at}\n", shard.port())
        };
        let servers: String = shards.iter().enumerate().map(line).collect();
        fs::write(
            &config,
            format!(
                "locks:\n  listen: 127.0.0.1:{port}\n  redis: true\n{settings}  servers:\n{servers}"
            ),
        )
        .unwrap();
        // Only root can write to the default log file.
        let log = directory.path().join("log");
        let errors = directory.path().join("errors");
        // Debian installs twemproxy as `/usr/sbin/nutcracker`, outside the `PATH` of ordinary
        // users.
        let process = ["nutcracker", "/usr/sbin/nutcracker"]
            .into_iter()
            .find_map(|program| {
                let mut command = Command::new(program);
                command.arg("-c").arg(&config).arg("-o").arg(&log);
                command.args(["-a", "127.0.0.1", "-s", &free_port().to_string()]);
                Process::spawn(command.stderr(File::create(&errors).unwrap())).ok()
            });
        let process = process.expect("nutcracker (twemproxy) is not installed: run tests/run.sh");
        eventually("twemproxy listens", PATIENCE, async || {
            if let Some(status) = process.exit_status() {
                let output =
                    [&errors, &log].map(|file| fs::read_to_string(file).unwrap_or_default());
                panic!("twemproxy exited ({status}):\n{}", output.concat());
            }
            TcpStream::connect(("127.0.0.1", port)).is_ok()
        })
        .await;
        Self {
            port,
            _process: process,
            _directory: directory,
        }
    }
}
