//! Starts and controls a dedicated `redis-server`.

use std::env;
use std::ffi::OsString;
use std::fmt::Write as _;
use std::fs::{self, File};
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpStream};
use std::panic::resume_unwind;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Arc, LazyLock, Mutex, Once};
use std::thread;
use std::time::{Duration, Instant};

use redis::aio::MultiplexedConnection;
use redis::{Client, FromRedisValue, RedisResult, Value};
use rustix::process::{Resource, getrlimit, setrlimit};
use tempfile::TempDir;

use crate::clock::wall_clock_jumped;
use crate::managers::patient_connection;
use crate::process::Process;
use crate::set_clock::FakeClock;
use crate::{PATIENCE, eventually, free_port, lock, temp_dir};

/// How long a restart may take. On a busy machine, loading the append-only file (AOF) can take
/// longer than [`PATIENCE`].
const RESTART_TIMEOUT: Duration = PATIENCE.saturating_mul(3);

/// A running `redis-server` on a free loopback port, with a fresh temporary directory.
///
/// It has no persistence unless it was started with [`start_aof`](Self::start_aof). Dropping it
/// kills the process and deletes the directory. `REDIS_SERVER_BIN` overrides the binary. If that
/// binary lacks TLS support, `REDIS_TLS_SERVER_BIN` selects another for the TLS tests.
///
/// The methods that inspect keys ([`get`](Self::get), [`pttl`](Self::pttl), …) open a plain TCP
/// connection for each command. They therefore skip the `redis` crate's handshake commands, work
/// from any tokio runtime, and keep working after the server restarts.
pub struct RedisServer {
    inner: Arc<Inner>,
}

struct Inner {
    port: AtomicU16,
    setup: Setup,
    dir: TempDir,
    process: Mutex<Option<Process>>,
    login: Mutex<Option<Login>>,
}

/// The configuration of a server.
#[derive(Clone, Default)]
struct Setup {
    args: Vec<String>,
    keeps_data: bool,
    /// The initial contents of a Sentinel's configuration file, which the Sentinel later rewrites.
    sentinel: Option<String>,
    /// `None` if the server uses the machine's clock.
    clock: Option<Arc<FakeClock>>,
}

#[derive(Clone)]
pub(crate) struct Login {
    user: String,
    password: String,
}

enum Failure {
    /// Another process bound the port before the server did.
    PortTaken,
    Other(String),
}

impl RedisServer {
    /// Starts a server without persistence.
    ///
    /// # Panics
    ///
    /// If `redis-server` is not installed, or not ready within [`PATIENCE`].
    pub async fn start() -> Self {
        Self::start_with(&[]).await
    }

    /// Like [`start`](Self::start), with extra `redis-server` arguments that override the defaults.
    ///
    /// # Panics
    ///
    /// If the server does not start, for example because it rejects an argument.
    pub async fn start_with(args: &[&str]) -> Self {
        Self::launch(Setup {
            args: owned(args),
            ..Setup::default()
        })
        .await
    }

    /// Starts a server that syncs every acknowledged write to disk and keeps its data across
    /// restarts.
    ///
    /// # Panics
    ///
    /// Same as [`start`](Self::start).
    pub async fn start_aof() -> Self {
        Self::launch(Setup::aof()).await
    }

    /// Like [`start_aof`](Self::start_aof), with a wall clock that [`set_clock`](Self::set_clock)
    /// adjusts. It needs Linux.
    ///
    /// # Panics
    ///
    /// If the server does not start, or if there is no C compiler.
    pub async fn start_aof_with_clock() -> Self {
        Self::launch(Setup {
            clock: Some(Arc::new(FakeClock::new())),
            ..Setup::aof()
        })
        .await
    }

    /// Starts a server without persistence that keeps its directory across restarts, so that a
    /// Cluster node keeps its identity.
    pub(crate) async fn start_node(args: &[&str]) -> Self {
        Self::launch(Setup {
            args: owned(args),
            keeps_data: true,
            ..Setup::default()
        })
        .await
    }

    /// Starts a Sentinel with this configuration.
    pub(crate) async fn start_sentinel(config: String) -> Self {
        Self::launch(Setup {
            sentinel: Some(config),
            ..Setup::default()
        })
        .await
    }

    async fn launch(setup: Setup) -> Self {
        crate::events::enable_callsites();
        raise_open_file_limit();
        let inner = blocking(move || {
            for _ in 0..10 {
                let inner = Inner {
                    port: free_port().into(),
                    setup: setup.clone(),
                    dir: temp_dir(),
                    process: Mutex::default(),
                    login: Mutex::default(),
                };
                match inner.run(Instant::now() + PATIENCE) {
                    Ok(()) => return inner,
                    Err(Failure::PortTaken) => {}
                    Err(Failure::Other(why)) => panic!("{why}"),
                }
            }
            panic!("redis-server failed to bind a free port in ten attempts");
        });
        Self {
            inner: Arc::new(inner.await),
        }
    }

    /// Returns the port, which stays the same after a [`restart`](Self::restart).
    #[must_use]
    pub fn port(&self) -> u16 {
        self.inner.port()
    }

    /// Returns the process id, or `None` if the server has been killed.
    #[must_use]
    pub fn pid(&self) -> Option<u32> {
        lock(&self.inner.process).as_ref().map(Process::id)
    }

    /// Returns `redis://127.0.0.1:PORT`.
    #[must_use]
    pub fn url(&self) -> String {
        format!("redis://127.0.0.1:{}", self.port())
    }

    /// Returns the URL with a percent-encoded user and password.
    #[must_use]
    pub fn url_with(&self, user: &str, password: &str) -> String {
        format!(
            "redis://{}:{}@127.0.0.1:{}",
            encoded(user),
            encoded(password),
            self.port()
        )
    }

    /// Sets the credentials that the harness uses for its own commands to this server. This does
    /// not create the user on the server.
    pub fn log_in_as(&self, user: &str, password: &str) {
        *lock(&self.inner.login) = Some(Login {
            user: user.into(),
            password: password.into(),
        });
    }

    /// Returns a `redis` crate client for this server.
    ///
    /// # Panics
    ///
    /// Never, because the generated URL is always valid.
    #[must_use]
    pub fn client(&self) -> Client {
        let url = match &*lock(&self.inner.login) {
            Some(login) => self.url_with(&login.user, &login.password),
            None => self.url(),
        };
        Client::open(url).expect("the generated URL is valid")
    }

    /// Opens a `redis` crate connection with long timeouts, so that it does not time out on a busy
    /// machine.
    ///
    /// # Panics
    ///
    /// If the connection fails.
    pub async fn connection(&self) -> MultiplexedConnection {
        patient_connection(&self.client()).await
    }

    /// Simulates a hang with SIGSTOP. Connections stay open but get no replies.
    ///
    /// # Panics
    ///
    /// If the server is not running.
    pub fn pause(&self) {
        self.with_process(Process::pause);
    }

    /// Resumes a paused server with SIGCONT. It then executes the commands that arrived meanwhile.
    ///
    /// # Panics
    ///
    /// If the server is not running.
    pub fn resume(&self) {
        self.with_process(Process::resume);
    }

    /// Simulates a full disk by setting the file size limit to 0. The server dies on its next file
    /// write, and a restart removes the limit.
    ///
    /// # Panics
    ///
    /// If the server is not running, or on another system than Linux.
    pub fn fill_disk(&self) {
        #[cfg(target_os = "linux")]
        self.with_process(|process| {
            use rustix::process::{Pid, Rlimit, prlimit};

            let pid = i32::try_from(process.id()).ok().and_then(Pid::from_raw);
            let none = Rlimit {
                current: Some(0),
                maximum: Some(0),
            };
            prlimit(pid, Resource::Fsize, none).expect("failed to limit the server's file size");
        });
        #[cfg(not(target_os = "linux"))]
        panic!("only Linux can limit the file size of another process");
    }

    /// Adjusts the server's wall clock. The closure receives how far that clock is behind the
    /// machine's clock, and returns the new offset. The offset persists across restarts.
    ///
    /// # Panics
    ///
    /// If the server was not started with [`start_aof_with_clock`](Self::start_aof_with_clock).
    pub fn set_clock(&self, behind: impl FnOnce(Duration) -> Duration) {
        let clock = self.inner.setup.clock.as_ref();
        clock
            .expect("set_clock requires start_aof_with_clock")
            .set(behind);
    }

    fn with_process(&self, action: impl FnOnce(&Process)) {
        action(
            lock(&self.inner.process)
                .as_ref()
                .expect("the test's redis-server was killed: restart it first"),
        );
    }

    /// Sends SIGKILL and reaps the server. Connections are refused until
    /// [`restart`](Self::restart).
    pub async fn kill(&self) {
        let inner = Arc::clone(&self.inner);
        blocking(move || drop(lock(&inner.process).take())).await;
    }

    /// Stops the server with `SHUTDOWN SAVE`. Unlike after [`kill`](Self::kill), a Cluster node
    /// then restarts with all its keys.
    ///
    /// # Panics
    ///
    /// If the server does not exit within [`PATIENCE`].
    pub async fn shut_down(&self) {
        // The command has no reply if it succeeds.
        let reply = self.try_call::<()>(&["SHUTDOWN", "SAVE"]).await;
        let has_exited = async || {
            let process = lock(&self.inner.process);
            process.as_ref().is_none_or(|it| it.exit_status().is_some())
        };
        let what = format!("the server exits after SHUTDOWN ({reply:?})");
        eventually(what, PATIENCE, has_exited).await;
        self.kill().await;
    }

    /// Kills the server if it is running, and starts it again with the same port and arguments.
    ///
    /// The data is lost unless the server was started with [`start_aof`](Self::start_aof).
    ///
    /// # Panics
    ///
    /// If the server is not ready within three times [`PATIENCE`].
    pub async fn restart(&self) {
        self.restart_on(self.port()).await;
    }

    /// Like [`restart`](Self::restart), but on this port: a [`free_port`], or one that another
    /// server has left. A Cluster node keeps its id and its slots. A Sentinel cannot change its port.
    ///
    /// # Panics
    ///
    /// Same as [`restart`](Self::restart).
    pub async fn restart_on(&self, port: u16) {
        self.kill().await;
        self.inner.port.store(port, Ordering::SeqCst);
        let inner = Arc::clone(&self.inner);
        blocking(move || {
            let deadline = Instant::now() + RESTART_TIMEOUT;
            loop {
                match inner.run(deadline) {
                    Ok(()) => return,
                    Err(Failure::PortTaken) if Instant::now() < deadline => {
                        thread::sleep(Duration::from_millis(5));
                    }
                    Err(Failure::PortTaken) => {
                        panic!("port {port} was taken while its server was down")
                    }
                    Err(Failure::Other(why)) => panic!("{why}"),
                }
            }
        })
        .await;
    }

    /// Sends one command on a new connection.
    ///
    /// # Errors
    ///
    /// If the server replies with an error, or does not reply within [`PATIENCE`].
    pub async fn try_call<T: FromRedisValue>(&self, args: &[&str]) -> RedisResult<T> {
        let port = self.port();
        let login = lock(&self.inner.login).clone();
        let args: Vec<String> = args.iter().map(ToString::to_string).collect();
        let value = blocking(move || exchange(port, login.as_ref(), &args)).await?;
        Ok(redis::from_redis_value(value)?)
    }

    /// Sends one command on a new connection.
    ///
    /// # Panics
    ///
    /// If the server replies with an error, or does not reply within [`PATIENCE`].
    pub async fn call<T: FromRedisValue>(&self, args: &[&str]) -> T {
        self.try_call(args)
            .await
            .unwrap_or_else(|error| panic!("the test's own command {args:?} failed: {error}"))
    }

    /// Returns the value of a key with `GET`.
    pub async fn get(&self, key: &str) -> Option<String> {
        self.call(&["GET", key]).await
    }

    /// Sets a key without an expiry, with `SET`.
    pub async fn set(&self, key: &str, value: &str) {
        self.call::<()>(&["SET", key, value]).await;
    }

    /// Sets a key that expires after `milliseconds`, with `SET … PX`.
    pub async fn set_px(&self, key: &str, value: &str, milliseconds: u64) {
        self.call::<()>(&["SET", key, value, "PX", &milliseconds.to_string()])
            .await;
    }

    /// Deletes a key with `DEL`, and returns whether it existed.
    pub async fn del(&self, key: &str) -> bool {
        self.call(&["DEL", key]).await
    }

    /// Returns whether a key exists.
    pub async fn exists(&self, key: &str) -> bool {
        self.call(&["EXISTS", key]).await
    }

    /// Returns a key's `PTTL` in milliseconds: -1 if the key has no expiry, and -2 if it does not
    /// exist.
    pub async fn pttl(&self, key: &str) -> i64 {
        self.call(&["PTTL", key]).await
    }

    /// Returns the keys that match `pattern`, sorted.
    pub async fn keys(&self, pattern: &str) -> Vec<String> {
        let mut keys: Vec<String> = self.call(&["KEYS", pattern]).await;
        keys.sort();
        keys
    }

    /// Returns a numeric field of `INFO`.
    ///
    /// # Panics
    ///
    /// If the server reports no such number.
    pub async fn info_number(&self, name: &str) -> usize {
        let info: String = self.call(&["INFO"]).await;
        info.lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(':')?.parse().ok())
            .unwrap_or_else(|| panic!("INFO has no number {name}"))
    }

    /// Returns the number of keys in the table of `CLIENT TRACKING`.
    pub async fn tracked_keys(&self) -> usize {
        self.info_number("tracking_total_keys").await
    }

    /// Deletes all keys with `FLUSHALL`.
    pub async fn flush(&self) {
        self.call::<()>(&["FLUSHALL"]).await;
    }

    /// Clears the script cache with `SCRIPT FLUSH`, after which `EVALSHA` fails with `NOSCRIPT`.
    pub async fn script_flush(&self) {
        self.call::<()>(&["SCRIPT", "FLUSH"]).await;
    }

    /// Changes a server setting with `CONFIG SET`.
    pub async fn config_set(&self, name: &str, value: &str) {
        self.call::<()>(&["CONFIG", "SET", name, value]).await;
    }

    /// Allows an ACL user to send `CLIENT SETINFO`, which Redis 7.2 added.
    ///
    /// # Panics
    ///
    /// If the server's support for the command does not match its version.
    pub async fn allow_setinfo(&self, user: &str) {
        let known = self
            .try_call::<()>(&["CLIENT", "SETINFO", "LIB-NAME", "harness"])
            .await;
        assert_eq!(known.is_err(), is_before(7, 2), "{}: {known:?}", version());
        // Add the ACL rule on every version except Redis 7.0. Redis 6.2 lacks `CLIENT SETINFO` but
        // still logs an attempt as denied, so it needs the rule, and accepts it. Redis 7.0 logs no
        // denial and rejects a rule for an unknown subcommand.
        if known.is_ok() || is_before_redis_7() {
            self.call::<()>(&["ACL", "SETUSER", user, "+client|setinfo"])
                .await;
        }
    }

    pub(crate) fn login(&self) -> Option<Login> {
        lock(&self.inner.login).clone()
    }
}

impl Setup {
    fn aof() -> Self {
        // Frequent rewrites keep the AOF quick to load, even after an hour of writes.
        let rewritten = ["--auto-aof-rewrite-min-size", "8mb"];
        let args = [
            &["--appendonly", "yes", "--appendfsync", "always"],
            &rewritten[..],
        ]
        .concat();
        Self {
            args: owned(&args),
            keeps_data: true,
            ..Self::default()
        }
    }
}

/// Raises the soft limit on open files. `cargo test` runs one test for each core, and the usual
/// limit of 1,024 is too low for a machine with many cores.
fn raise_open_file_limit() {
    static RAISED: Once = Once::new();
    RAISED.call_once(|| {
        let mut limit = getrlimit(Resource::Nofile);
        let wanted = limit.maximum.map_or(10_000, |hard| hard.min(10_000));
        limit.current = limit.current.map(|soft| soft.max(wanted));
        // The tests may still fit within the old limit.
        setrlimit(Resource::Nofile, limit).ok();
    });
}

fn owned(args: &[&str]) -> Vec<String> {
    args.iter().map(ToString::to_string).collect()
}

impl Inner {
    fn port(&self) -> u16 {
        self.port.load(Ordering::SeqCst)
    }

    // Starts the process and waits until it replies.
    fn run(&self, deadline: Instant) -> Result<(), Failure> {
        let data = self.dir.path().join("data");
        let log = self.dir.path().join("log");
        let prepared = (|| {
            if !self.setup.keeps_data && data.exists() {
                fs::remove_dir_all(&data)?;
            }
            fs::create_dir_all(&data)?;
            let output = File::create(&log)?;
            // Argument errors go to stderr and everything else to stdout, so the log captures both.
            Ok::<_, std::io::Error>((output.try_clone()?, output))
        })();
        let (errors, output) = prepared.expect("failed to write to the server's directory");

        // The first call of `wall_clock_jumped` records the baseline against which its later calls
        // measure jumps of the machine's clock.
        let _baseline = wall_clock_jumped();
        let mut command = Command::new(if self.uses_tls() {
            tls_binary()
        } else {
            binary()
        });
        if let Some(config) = &self.setup.sentinel {
            let file = self.dir.path().join("sentinel.conf");
            if !file.exists() {
                let config = format!(
                    "port {}\nbind 127.0.0.1\ndir {}\n{config}",
                    self.port(),
                    data.display()
                );
                fs::write(&file, config).expect("failed to write to the server's directory");
            }
            command.arg(file).arg("--sentinel");
        } else {
            command
                .args(["--port", &self.port().to_string(), "--bind", "127.0.0.1"])
                .args(default_args())
                .arg("--dir")
                .arg(&data);
        }
        if let Some(clock) = &self.setup.clock {
            clock.preload_into(&mut command);
        }
        command
            .args(&self.setup.args)
            .stdin(Stdio::null())
            .stderr(errors)
            .stdout(output);
        let process = Process::spawn(&mut command).unwrap_or_else(|error| cannot_start(&error));

        while !self.is_ready(process.id()) {
            let status = process.exit_status();
            if status.is_none() && Instant::now() < deadline {
                thread::sleep(Duration::from_millis(2));
                continue;
            }
            let log = fs::read_to_string(&log).unwrap_or_default();
            if log.contains("ddress already in use") {
                return Err(Failure::PortTaken);
            }
            let state = status.map_or_else(
                || "was not ready in time".into(),
                |status| format!("exited ({status})"),
            );
            return Err(Failure::Other(format!(
                "redis-server on port {} {state}; arguments: {:?}; log:\n{log}",
                self.port(),
                self.setup.args
            )));
        }
        *lock(&self.process) = Some(process);
        Ok(())
    }

    fn uses_tls(&self) -> bool {
        let setup = &self.setup;
        setup.args.iter().any(|arg| arg == "--tls-port")
            || setup
                .sentinel
                .as_ref()
                .is_some_and(|config| config.contains("\ntls-port "))
    }

    // Returns whether the server on this port replies and has the process id `pid`. The id is
    // checked because another process may have bound the port first.
    fn is_ready(&self, pid: u32) -> bool {
        let args = |args: &[&str]| args.iter().map(ToString::to_string).collect::<Vec<_>>();
        let login = lock(&self.login).clone();
        match exchange(self.port(), login.as_ref(), &args(&["PING"])) {
            Ok(_) => {}
            // The server is up but requires credentials that we lack, so its process id cannot be
            // checked.
            Err(error) => return matches!(error.code(), Some("NOAUTH" | "NOPERM" | "WRONGPASS")),
        }
        let info = exchange(self.port(), login.as_ref(), &args(&["INFO", "server"]));
        let info: String = info
            .and_then(|value| Ok(redis::from_redis_value(value)?))
            .unwrap_or_default();
        info.lines()
            .any(|line| line.trim_end() == format!("process_id:{pid}"))
    }
}

/// Opens a connection, authenticates if `login` is given, sends one command and reads one reply.
pub(crate) fn exchange(port: u16, login: Option<&Login>, args: &[String]) -> RedisResult<Value> {
    let mut stream = open(port, login)?;
    let value = query(&mut stream, args)?;
    close(stream);
    Ok(value)
}

/// Closes a connection and waits for the server to close its side, so that a later `INFO` or
/// `CLIENT LIST` does not count this connection.
pub(crate) fn close(mut stream: TcpStream) {
    // Errors are ignored because the server may have been killed.
    stream.shutdown(Shutdown::Write).ok();
    stream.read_to_end(&mut Vec::new()).ok();
}

/// Opens a plain TCP connection and authenticates if `login` is given.
pub(crate) fn open(port: u16, login: Option<&Login>) -> RedisResult<TcpStream> {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let mut stream = TcpStream::connect_timeout(&address, PATIENCE)?;
    stream.set_read_timeout(Some(PATIENCE))?;
    stream.set_nodelay(true)?;
    if let Some(Login { user, password }) = login {
        query(
            &mut stream,
            &["AUTH".into(), user.clone(), password.clone()],
        )?;
    }
    Ok(stream)
}

pub(crate) fn query(stream: &mut TcpStream, args: &[String]) -> RedisResult<Value> {
    let mut command = redis::Cmd::new();
    command.arg(args);
    stream.write_all(&command.get_packed_command())?;
    redis::Parser::new().parse_value(stream)?.extract_error()
}

// Returns the server program to run. Symlinks are not resolved, because Debian's redis-server links
// to a program that behaves according to the name it was invoked with.
fn binary() -> OsString {
    env::var_os("REDIS_SERVER_BIN").unwrap_or_else(|| "redis-server".into())
}

fn default_args() -> Vec<&'static str> {
    if version().starts_with("kvrocks") {
        return vec!["--log-dir", "stdout"];
    }
    let mut args = vec!["--save", "", "--appendonly", "no"];
    if !is_before_redis_7() {
        args.extend(["--enable-debug-command", "local"]);
    }
    args
}

fn tls_binary() -> OsString {
    env::var_os("REDIS_TLS_SERVER_BIN").unwrap_or_else(binary)
}

/// Returns the server's name and version, such as `Redis 7.0.15`.
///
/// # Panics
///
/// If `redis-server` is not installed.
#[must_use]
pub fn version() -> &'static str {
    static VERSION: LazyLock<String> = LazyLock::new(|| {
        let output = Command::new(binary()).arg("--version").output();
        let output = output.unwrap_or_else(|error| cannot_start(&error));
        let text = String::from_utf8_lossy(&output.stdout);
        let version = text
            .split_once("v=")
            .or_else(|| text.split_once(" version "))
            .and_then(|(_, version)| version.split(' ').next());
        let name = text.split(' ').next().unwrap_or_default();
        format!("{name} {}", version.unwrap_or("of an unknown version"))
    });
    &VERSION
}

/// Returns whether the server predates Redis 7.0. Such servers reject the options
/// `enable-debug-command` and `cluster-port`.
pub(crate) fn is_before_redis_7() -> bool {
    is_before(7, 0)
}

/// Returns whether `min-replicas-to-write` also rejects the writes of a script.
#[must_use]
pub fn applies_min_replicas_to_scripts() -> bool {
    (0..7).all(|patch| version() != format!("Redis 6.2.{patch}"))
}

fn is_before(major: u32, minor: u32) -> bool {
    let mut numbers = version()
        .split([' ', '.'])
        .filter_map(|number| number.parse::<u32>().ok());
    numbers
        .next()
        .zip(numbers.next())
        .is_some_and(|version| version < (major, minor))
}

fn cannot_start(error: &std::io::Error) -> ! {
    match env::var_os("REDIS_SERVER_BIN") {
        Some(named) => {
            panic!(
                "REDIS_SERVER_BIN names {}, which cannot be started: {error}",
                PathBuf::from(named).display()
            )
        }
        None if error.kind() == ErrorKind::NotFound => {
            panic!(
                "redis-server is not installed: run tests/run.sh, or apt-get install redis-server"
            )
        }
        None => panic!("redis-server cannot be started: {error}"),
    }
}

// Runs `work` on tokio's blocking thread pool. It must not block the test's runtime, which may have
// a single thread, a paused clock and other tasks to run.
pub(crate) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await {
        Ok(output) => output,
        Err(error) => match error.try_into_panic() {
            Ok(panic) => resume_unwind(panic),
            Err(error) => panic!("the test's runtime shut down: {error}"),
        },
    }
}

fn encoded(text: &str) -> String {
    text.bytes().fold(String::new(), |mut out, byte| {
        if byte.is_ascii_alphanumeric() {
            out.push(char::from(byte));
        } else {
            write!(out, "%{byte:02X}").expect("writing to a String does not fail");
        }
        out
    })
}
