//! A TCP proxy that injects network faults between a client and a server.
//!
//! The proxy parses RESP, so it can match each reply to its request. It runs on a dedicated thread
//! and keeps working while the test's runtime is blocked, paused or shut down. Its methods are
//! synchronous and take effect before they return.

mod command;
mod fault;
mod link;
mod listener;

use std::collections::{HashMap, HashSet};
use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, mpsc as ack};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use tokio::sync::{mpsc, watch};

pub use self::command::Command;
pub use self::fault::{Fault, Flow};
use self::listener::listen;
use crate::feed::Feed;
use crate::{PATIENCE, free_port, lock};

/// A running proxy. Dropping it closes all connections.
pub struct Proxy {
    port: u16,
    shared: Arc<Shared>,
    control: Option<mpsc::UnboundedSender<Control>>,
    thread: Option<JoinHandle<()>>,
}

struct Shared {
    state: Mutex<State>,
    // Wakes the tasks that are withholding a message, so that they check `state` again.
    changed: watch::Sender<()>,
    commands: Feed<Command>,
    accepted: AtomicU64,
    bytes_from_clients: AtomicU64,
    bytes_from_server: AtomicU64,
}

struct State {
    target: u16,
    requests: Flow,
    replies: Flow,
    // How many times `Proxy::release` or `Proxy::pass` has been called. A held message is delivered
    // once this number increases.
    releases: u64,
    rules: Vec<Rule>,
    // The kinds of pushes that are rewritten as arrays, and the delay before each of them.
    arrays: (&'static [&'static str], Duration),
    black_hole_new: bool,
    connections: HashMap<u64, Handle>,
}

struct Rule {
    wanted: Box<dyn Fn(&Command) -> bool + Send>,
    fault: Fault,
    once: bool,
}

struct Handle {
    is_black_holed: Arc<AtomicBool>,
    cut: mpsc::UnboundedSender<Cut>,
}

enum Cut {
    Both(Option<ack::Sender<()>>),
    Client(ack::Sender<()>),
}

enum Control {
    Refuse(ack::Sender<()>),
    Accept(ack::Sender<()>),
}

impl Proxy {
    /// Starts a proxy on a free loopback port that forwards to the loopback port `target`.
    ///
    /// # Panics
    ///
    /// If the proxy cannot bind a port.
    #[must_use]
    pub fn start(target: u16) -> Self {
        let state = State {
            target,
            requests: Flow::Pass,
            replies: Flow::Pass,
            releases: 0,
            rules: Vec::new(),
            arrays: (&[], Duration::ZERO),
            black_hole_new: false,
            connections: HashMap::new(),
        };
        let shared = Arc::new(Shared {
            state: Mutex::new(state),
            changed: watch::Sender::new(()),
            commands: Feed::default(),
            accepted: AtomicU64::new(0),
            bytes_from_clients: AtomicU64::new(0),
            bytes_from_server: AtomicU64::new(0),
        });
        // Try up to ten ports, because another process may bind a free port before the proxy does.
        let listener = (0..10)
            .find_map(|_| std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, free_port())).ok());
        let listener = listener.expect("the proxy failed to bind a free port in ten attempts");
        let port = listener
            .local_addr()
            .expect("a listener knows its port")
            .port();
        let (control, controls) = mpsc::unbounded_channel();
        let thread = {
            let shared = Arc::clone(&shared);
            thread::Builder::new()
                .name("harness-proxy".into())
                .spawn(move || {
                    let runtime = tokio::runtime::Builder::new_current_thread()
                        .enable_all()
                        .build()
                        .expect("the runtime of the test's proxy could not be started");
                    runtime.block_on(listen(listener, port, shared, controls));
                })
        };
        let thread = thread.expect("the thread of the test's proxy could not be started");
        Self {
            port,
            shared,
            control: Some(control),
            thread: Some(thread),
        }
    }

    /// Returns the port that clients connect to.
    #[must_use]
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns `redis://127.0.0.1:PORT`.
    #[must_use]
    pub fn url(&self) -> String {
        format!("redis://127.0.0.1:{}", self.port)
    }

    /// Forwards new connections to another port. Existing connections are not affected.
    pub fn set_target(&self, port: u16) {
        lock(&self.shared.state).target = port;
    }

    /// Sets whether subsequent requests are forwarded, delayed, held or discarded.
    pub fn requests(&self, flow: Flow) {
        self.change(|state| state.requests = flow);
    }

    /// Sets whether subsequent replies and push messages are forwarded, delayed, held or discarded.
    pub fn replies(&self, flow: Flow) {
        self.change(|state| state.replies = flow);
    }

    /// Rewrites pushes of these kinds, such as `message`, as arrays, and pauses before each one.
    pub fn pushes_as_arrays(&self, kinds: &'static [&'static str], pause: Duration) {
        self.change(|state| state.arrays = (kinds, pause));
    }

    /// Delivers all held messages. If a request with [`Fault::HoldReply`] has been sent and its
    /// reply has not arrived yet, that reply will not be held.
    ///
    /// [`Flow::Hold`] continues to hold later messages until the flow is changed.
    pub fn release(&self) {
        self.change(|state| state.releases += 1);
    }

    /// Restores normal operation: sets both directions to [`Flow::Pass`], clears all faults,
    /// accepts new connections and delivers held messages.
    ///
    /// Black-holed connections stay unresponsive, and their discarded messages are not recovered.
    ///
    /// # Panics
    ///
    /// If the proxy cannot listen on its port any more.
    pub fn pass(&self) {
        self.change(|state| {
            state.requests = Flow::Pass;
            state.replies = Flow::Pass;
            state.black_hole_new = false;
            state.rules.clear();
            state.releases += 1;
        });
        self.accept_new_connections();
    }

    /// Injects `fault` into the next command with this name (`*` for any).
    pub fn next(&self, name: &str, fault: Fault) {
        self.add_rule(named(name), fault, true);
    }

    /// Injects `fault` into the next command that matches `wanted`.
    pub fn next_where(&self, wanted: impl Fn(&Command) -> bool + Send + 'static, fault: Fault) {
        self.add_rule(Box::new(wanted), fault, true);
    }

    /// Injects `fault` into every command with this name (`*` for any), until
    /// [`clear_faults`](Self::clear_faults) is called.
    pub fn every(&self, name: &str, fault: Fault) {
        self.add_rule(named(name), fault, false);
    }

    /// Injects `fault` into every command that matches `wanted`, until
    /// [`clear_faults`](Self::clear_faults) is called.
    pub fn every_where(&self, wanted: impl Fn(&Command) -> bool + Send + 'static, fault: Fault) {
        self.add_rule(Box::new(wanted), fault, false);
    }

    /// Removes all pending faults. The [`Flow`] of each direction is unchanged.
    pub fn clear_faults(&self) {
        self.change(|state| state.rules.clear());
    }

    /// Forwards the next request, whatever it is, and cuts its connection when the server has
    /// executed it.
    pub fn cut_after_next_request(&self) {
        self.next("*", Fault::CutReply);
    }

    /// Cuts all connections, on both sides; requests that are delayed or held are lost.
    ///
    /// # Panics
    ///
    /// If the proxy's thread does not respond.
    pub fn cut(&self) {
        self.cut_with(|ack| Cut::Both(Some(ack)));
    }

    /// Cuts all connections on the client's side only: requests that are delayed or held are still
    /// delivered.
    ///
    /// # Panics
    ///
    /// If the proxy's thread does not respond.
    pub fn cut_clients(&self) {
        self.cut_with(Cut::Client);
    }

    /// Permanently discards all traffic on the existing connections without closing them. New
    /// connections work.
    pub fn black_hole_existing(&self) {
        for handle in lock(&self.shared.state).connections.values() {
            handle.is_black_holed.store(true, Ordering::SeqCst);
        }
    }

    /// Like [`black_hole_existing`](Self::black_hole_existing), but only for the connections that
    /// have sent a recorded command that matches `wanted`. Returns their number.
    pub fn black_hole_where(&self, wanted: impl Fn(&Command) -> bool) -> usize {
        let commands = self.commands().into_iter().filter(wanted);
        let senders: HashSet<_> = commands.map(|command| command.connection).collect();
        let state = lock(&self.shared.state);
        let open = senders.iter().filter_map(|id| state.connections.get(id));
        open.map(|handle| handle.is_black_holed.store(true, Ordering::SeqCst))
            .count()
    }

    /// Discards all traffic on the existing connections and on new ones. New connections are
    /// accepted but never get a reply.
    pub fn black_hole(&self) {
        self.change(|state| state.black_hole_new = true);
        self.black_hole_existing();
    }

    /// Refuses new connections, as a dead server does. Existing connections stay open.
    ///
    /// # Panics
    ///
    /// If the proxy's thread does not respond.
    pub fn refuse_new_connections(&self) {
        self.control(Control::Refuse);
    }

    /// Accepts new connections again.
    ///
    /// # Panics
    ///
    /// If the proxy cannot listen on its port any more.
    pub fn accept_new_connections(&self) {
        self.control(Control::Accept);
    }

    /// Returns all requests so far, including handshakes and requests that were not forwarded.
    #[must_use]
    pub fn commands(&self) -> Vec<Command> {
        self.shared.commands.list()
    }

    /// Like [`commands`](Self::commands), but also clears the list.
    #[allow(
        clippy::must_use_candidate,
        reason = "callers may only want to clear the list"
    )]
    pub fn take_commands(&self) -> Vec<Command> {
        self.shared.commands.take()
    }

    /// Returns the first recorded command with this name, and waits for one if there is none yet.
    ///
    /// # Panics
    ///
    /// If no command matches within [`PATIENCE`].
    pub async fn wait_for(&self, name: &str) -> Command {
        self.wait_until(&format!("a {name}"), named(name)).await
    }

    /// Returns the first recorded command that matches `wanted`, and waits for one if there is none
    /// yet.
    ///
    /// # Panics
    ///
    /// If no command matches within [`PATIENCE`].
    pub async fn wait_for_where(&self, wanted: impl Fn(&Command) -> bool) -> Command {
        self.wait_until("a matching command", wanted).await
    }

    async fn wait_until(&self, what: &str, wanted: impl Fn(&Command) -> bool) -> Command {
        self.shared
            .commands
            .find(PATIENCE, wanted)
            .await
            .unwrap_or_else(|| {
                let sent: Vec<String> = self.commands().iter().map(ToString::to_string).collect();
                panic!("no client sent {what} within {PATIENCE:?}; recorded: {sent:#?}")
            })
    }

    /// Returns the number of connections accepted so far.
    #[must_use]
    pub fn accepted(&self) -> u64 {
        self.shared.accepted.load(Ordering::SeqCst)
    }

    /// Returns the number of open connections.
    #[must_use]
    pub fn open(&self) -> usize {
        lock(&self.shared.state).connections.len()
    }

    /// Returns the number of bytes that clients sent, including bytes that were not forwarded.
    #[must_use]
    pub fn bytes_from_clients(&self) -> u64 {
        self.shared.bytes_from_clients.load(Ordering::SeqCst)
    }

    /// Returns the number of bytes that the server sent, including bytes that were not forwarded.
    #[must_use]
    pub fn bytes_from_server(&self) -> u64 {
        self.shared.bytes_from_server.load(Ordering::SeqCst)
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        change(&mut lock(&self.shared.state));
        self.shared.changed.send_replace(());
    }

    fn add_rule(&self, wanted: Box<dyn Fn(&Command) -> bool + Send>, fault: Fault, once: bool) {
        self.change(|state| {
            state.rules.push(Rule {
                wanted,
                fault,
                once,
            });
        });
    }

    fn cut_with(&self, cut: impl Fn(ack::Sender<()>) -> Cut) {
        let (done, all_done) = ack::channel();
        for handle in lock(&self.shared.state).connections.values() {
            // Ignore the error: `send` fails only if the connection is already closing.
            handle.cut.send(cut(done.clone())).ok();
        }
        drop(done);
        // Each connection drops its clone of `done` when it is cut, so `Disconnected` means that
        // all connections have been cut.
        let outcome = all_done.recv_timeout(PATIENCE);
        assert_eq!(
            outcome,
            Err(ack::RecvTimeoutError::Disconnected),
            "the proxy's thread did not respond"
        );
    }

    fn control(&self, message: impl FnOnce(ack::Sender<()>) -> Control) {
        let (done, is_done) = ack::channel();
        let sent = self
            .control
            .as_ref()
            .is_some_and(|control| control.send(message(done)).is_ok());
        assert!(
            sent && is_done.recv_timeout(PATIENCE).is_ok(),
            "the proxy's thread did not respond"
        );
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        drop(self.control.take());
        self.thread.take().map(JoinHandle::join);
    }
}

fn named(name: &str) -> Box<dyn Fn(&Command) -> bool + Send> {
    let name = name.to_owned();
    Box::new(move |command| command.is(&name))
}
