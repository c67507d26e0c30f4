//! Relays the requests and replies of one connection, and applies faults to them.

use std::collections::VecDeque;
use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::mpsc;
use tokio::task;

use super::{Command, Cut, Fault, Flow, Handle, Shared, State};
use crate::{lock, resp};

/// A request or reply that is queued for delivery, and when to deliver it.
struct Item {
    bytes: Vec<u8>,
    when: When,
}

enum When {
    Now,
    At(Instant),
    /// This long after the previous item was delivered.
    After(Duration),
    Released {
        after: u64,
        or_by_flow: bool,
    },
    /// Cuts the connection instead of delivering a message.
    Cut,
    /// Marks that the sender has closed the connection.
    End,
}

#[derive(Clone, Copy)]
enum Direction {
    Requests,
    Replies,
}

/// A reply that the client is waiting for, and where it will come from.
enum Expected {
    FromServer(ReplyAction),
    /// The confirmation for an additional channel of a `SUBSCRIBE`. It never arrives if the command
    /// is rejected.
    Subscription,
    Forged(Vec<u8>),
}

/// What happens to a reply when it arrives.
enum ReplyAction {
    ByFlow,
    Swallowed,
    Replaced(Vec<u8>),
    Delayed(Duration),
    // The delivery condition is fixed when the request arrives, so that a `Proxy::release` call
    // between the request and the reply still applies to the reply.
    Delivered(When),
}

pub(super) fn admit(shared: &Arc<Shared>, client: TcpStream) {
    let (cut, cuts) = mpsc::unbounded_channel();
    let mut state = lock(&shared.state);
    let id = shared.accepted.fetch_add(1, Ordering::SeqCst) + 1;
    let is_black_holed = Arc::new(AtomicBool::new(state.black_hole_new));
    state.connections.insert(
        id,
        Handle {
            is_black_holed: Arc::clone(&is_black_holed),
            cut: cut.clone(),
        },
    );
    let link = Arc::new(Link {
        id,
        shared: Arc::clone(shared),
        is_black_holed,
        cut,
        expected: Mutex::default(),
    });
    let target = state.target;
    drop(state);
    task::spawn(async move {
        link.serve(client, target, cuts).await;
        lock(&link.shared.state).connections.remove(&link.id);
    });
}

/// A client connection and its upstream connection to the server.
struct Link {
    id: u64,
    shared: Arc<Shared>,
    is_black_holed: Arc<AtomicBool>,
    cut: mpsc::UnboundedSender<Cut>,
    expected: Mutex<VecDeque<Expected>>,
}

impl Link {
    async fn serve(
        self: &Arc<Self>,
        client: TcpStream,
        target: u16,
        mut cuts: mpsc::UnboundedReceiver<Cut>,
    ) {
        let server = tokio::select! {
            connected = TcpStream::connect((Ipv4Addr::LOCALHOST, target)) => connected,
            _ = cuts.recv() => return,
        };
        let Ok(server) = server else {
            if self.is_black_holed() {
                // Keep a black-holed connection open. Closing it would tell the client that the
                // server is down.
                cuts.recv().await;
            }
            return;
        };
        // Ignore errors: without `TCP_NODELAY`, small packets are only delayed by a few
        // milliseconds.
        client.set_nodelay(true).ok();
        server.set_nodelay(true).ok();
        let (from_client, to_client) = client.into_split();
        let (from_server, to_server) = server.into_split();
        let (requests, request_queue) = mpsc::unbounded_channel();
        let (replies, reply_queue) = mpsc::unbounded_channel();

        let mut client_side = task::JoinSet::new();
        client_side.spawn(Arc::clone(self).read_client(from_client, requests, replies.clone()));
        let mut delivery = task::JoinSet::new();
        delivery.spawn(Arc::clone(self).write(Direction::Replies, to_client, reply_queue));
        let mut server_side = task::JoinSet::new();
        server_side.spawn(Arc::clone(self).write(Direction::Requests, to_server, request_queue));
        let mut server_reader = task::JoinSet::new();
        server_reader.spawn(Arc::clone(self).read_server(from_server, replies));

        // Loop until the server has closed the connection, and either its replies have been
        // delivered or the client has been disconnected.
        while !(server_reader.is_empty() && delivery.is_empty()) {
            tokio::select! {
                Some(cut) = cuts.recv() => {
                    client_side.shutdown().await;
                    delivery.shutdown().await;
                    if matches!(cut, Cut::Both(_)) {
                        server_side.shutdown().await;
                        server_reader.shutdown().await;
                        // Remove the connection before acknowledging the cut, so that `Proxy::open`
                        // does not count it.
                        lock(&self.shared.state).connections.remove(&self.id);
                    }
                    match cut {
                        Cut::Both(done) => drop(done),
                        Cut::Client(done) => drop(done),
                    }
                }
                Some(_) = server_reader.join_next() => {}
                Some(_) = delivery.join_next() => {}
            }
        }
    }

    async fn read_client(
        self: Arc<Self>,
        mut client: OwnedReadHalf,
        to_server: mpsc::UnboundedSender<Item>,
        to_client: mpsc::UnboundedSender<Item>,
    ) {
        let mut buffer = Vec::new();
        // Becomes `true` if the client sends data that is not RESP. From then on, its data is
        // forwarded without parsing.
        let mut opaque = false;
        loop {
            match client.read_buf(&mut buffer).await {
                Ok(count) if count > 0 => {
                    self.shared
                        .bytes_from_clients
                        .fetch_add(count as u64, Ordering::SeqCst);
                }
                _ => break,
            }
            let mut done = 0;
            while !opaque {
                match resp::request(&buffer[done..]) {
                    Ok(Some(resp::Request { args, length })) => {
                        let bytes = &buffer[done..done + length];
                        self.admit_request(args, bytes, &to_server, &to_client);
                        done += length;
                    }
                    Ok(None) => break,
                    Err(resp::Malformed) => opaque = true,
                }
            }
            buffer.drain(..done);
            if opaque {
                self.send_by_flow(Direction::Requests, std::mem::take(&mut buffer), &to_server);
            }
        }
        if self.is_black_holed() {
            // On a black-holed connection, the server must not notice that the client has
            // disconnected.
            std::future::pending::<()>().await;
        }
    }

    fn admit_request(
        &self,
        args: Vec<Vec<u8>>,
        bytes: &[u8],
        to_server: &mpsc::UnboundedSender<Item>,
        to_client: &mpsc::UnboundedSender<Item>,
    ) {
        let command = Command {
            at: Instant::now(),
            connection: self.id,
            args,
        };
        if !self.is_black_holed() {
            match self.fault_for(&command) {
                Some(Fault::PrependToScript(words)) => {
                    let mut args = command.args.clone();
                    args[1].splice(0..0, words.bytes());
                    self.forward(None, &resp::encode(&args), to_server, to_client);
                }
                fault => self.forward(fault, bytes, to_server, to_client),
            }
            let channels = if command.is("SUBSCRIBE") {
                command.args.len() - 1
            } else {
                1
            };
            lock(&self.expected).extend((1..channels).map(|_| Expected::Subscription));
        }
        // Record the command last, because a test that waits for it may immediately call
        // `Proxy::release` or add a fault for the next command. The reply cannot reach the client
        // before the command is recorded, because only this thread delivers messages.
        self.shared.commands.push(command);
    }

    fn forward(
        &self,
        fault: Option<Fault>,
        bytes: &[u8],
        to_server: &mpsc::UnboundedSender<Item>,
        to_client: &mpsc::UnboundedSender<Item>,
    ) {
        let expect = |action| lock(&self.expected).push_back(Expected::FromServer(action));
        let send = |when| {
            to_server
                .send(Item {
                    bytes: bytes.to_vec(),
                    when,
                })
                .ok()
        };
        match fault {
            Some(Fault::SwallowRequest) => {}
            Some(Fault::CutRequest) => {
                send(When::Cut);
            }
            Some(Fault::Reply(reply)) => {
                let mut expected = lock(&self.expected);
                if expected.is_empty() {
                    to_client
                        .send(Item {
                            bytes: reply,
                            when: When::Now,
                        })
                        .ok();
                } else {
                    expected.push_back(Expected::Forged(reply));
                }
            }
            Some(Fault::DelayRequest(delay)) => {
                expect(ReplyAction::ByFlow);
                send(When::At(Instant::now() + delay));
            }
            Some(Fault::HoldRequest) => {
                expect(ReplyAction::ByFlow);
                send(self.held(false));
            }
            Some(Fault::DelayReply(delay)) => {
                expect(ReplyAction::Delayed(delay));
                send(When::Now);
            }
            Some(Fault::HoldReply) => {
                expect(ReplyAction::Delivered(self.held(false)));
                send(When::Now);
            }
            Some(Fault::SwallowReply) => {
                expect(ReplyAction::Swallowed);
                send(When::Now);
            }
            Some(Fault::ReplaceReply(reply)) => {
                expect(ReplyAction::Replaced(reply));
                send(When::Now);
            }
            Some(Fault::CutReply) => {
                expect(ReplyAction::Delivered(When::Cut));
                send(When::Now);
            }
            // `admit_request` has already applied `PrependToScript`, so the modified request is
            // delivered like a request without a fault.
            Some(Fault::PrependToScript(_)) | None => {
                if let Some(when) = self.by_flow(Direction::Requests) {
                    expect(ReplyAction::ByFlow);
                    send(when);
                }
            }
        }
    }

    fn fault_for(&self, command: &Command) -> Option<Fault> {
        let mut state = lock(&self.shared.state);
        let index = state.rules.iter().position(|rule| (rule.wanted)(command))?;
        let rule = &state.rules[index];
        let fault = rule.fault.clone();
        if rule.once {
            state.rules.remove(index);
        }
        Some(fault)
    }

    async fn read_server(
        self: Arc<Self>,
        mut server: OwnedReadHalf,
        to_client: mpsc::UnboundedSender<Item>,
    ) {
        let mut buffer = Vec::new();
        let mut opaque = false;
        loop {
            match server.read_buf(&mut buffer).await {
                Ok(count) if count > 0 => {
                    self.shared
                        .bytes_from_server
                        .fetch_add(count as u64, Ordering::SeqCst);
                }
                _ => break,
            }
            let mut done = 0;
            while !opaque {
                match resp::reply(&buffer[done..]) {
                    Ok(Some(length)) => {
                        let bytes = buffer[done..done + length].to_vec();
                        done += length;
                        self.admit_reply(bytes, &to_client);
                    }
                    Ok(None) => break,
                    Err(resp::Malformed) => opaque = true,
                }
            }
            buffer.drain(..done);
            if opaque {
                self.send_by_flow(Direction::Replies, std::mem::take(&mut buffer), &to_client);
            }
        }
        if self.is_black_holed() {
            std::future::pending::<()>().await;
        }
        to_client
            .send(Item {
                bytes: Vec::new(),
                when: When::End,
            })
            .ok();
    }

    fn admit_reply(&self, mut bytes: Vec<u8>, to_client: &mpsc::UnboundedSender<Item>) {
        let (is_push, is_subscription) = (resp::is_push(&bytes), resp::is_subscription(&bytes));
        let (kinds, pause) = lock(&self.shared.state).arrays;
        if kinds.iter().any(|kind| resp::is_push_of(kind, &bytes)) {
            bytes[0] = b'*';
            let (bytes, when) = (Vec::new(), When::After(pause));
            to_client.send(Item { bytes, when }).ok();
        }
        if is_push {
            self.send_by_flow(Direction::Replies, bytes, to_client);
            return;
        }
        // Keep `expected` locked until this function returns, so that a reply injected with
        // `Fault::Reply` cannot overtake the server's reply.
        let mut expected = lock(&self.expected);
        while !is_subscription && matches!(expected.front(), Some(Expected::Subscription)) {
            expected.pop_front();
        }
        let action = match expected.pop_front() {
            Some(Expected::FromServer(action)) => action,
            // No request is waiting for a reply from the server, so this message is unsolicited,
            // such as a line of `MONITOR` output.
            Some(forged @ Expected::Forged(_)) => {
                expected.push_front(forged);
                ReplyAction::ByFlow
            }
            Some(Expected::Subscription) | None => ReplyAction::ByFlow,
        };
        let when = match action {
            ReplyAction::ByFlow => self.by_flow(Direction::Replies),
            ReplyAction::Swallowed => None,
            ReplyAction::Replaced(by) => {
                bytes = by;
                self.by_flow(Direction::Replies)
            }
            ReplyAction::Delayed(delay) => Some(When::At(Instant::now() + delay)),
            ReplyAction::Delivered(when) => Some(when),
        };
        if let Some(when) = when {
            to_client.send(Item { bytes, when }).ok();
        }
        while let Some(Expected::Forged(_)) = expected.front() {
            if let Some(Expected::Forged(bytes)) = expected.pop_front() {
                to_client
                    .send(Item {
                        bytes,
                        when: When::Now,
                    })
                    .ok();
            }
        }
    }

    fn send_by_flow(&self, direction: Direction, bytes: Vec<u8>, to: &mpsc::UnboundedSender<Item>) {
        if let Some(when) = self.by_flow(direction) {
            to.send(Item { bytes, when }).ok();
        }
    }

    fn by_flow(&self, direction: Direction) -> Option<When> {
        let flow = direction.flow(&lock(&self.shared.state));
        match flow {
            Flow::Pass => Some(When::Now),
            Flow::Delay(delay) => Some(When::At(Instant::now() + delay)),
            Flow::Hold => Some(self.held(true)),
            Flow::Swallow => None,
        }
    }

    fn held(&self, or_by_flow: bool) -> When {
        When::Released {
            after: lock(&self.shared.state).releases,
            or_by_flow,
        }
    }

    fn is_black_holed(&self) -> bool {
        self.is_black_holed.load(Ordering::SeqCst)
    }

    // Delivers queued messages in order. When this function returns, it drops `to`, which shuts
    // down the write half of the socket.
    async fn write(
        self: Arc<Self>,
        direction: Direction,
        mut to: OwnedWriteHalf,
        mut queue: mpsc::UnboundedReceiver<Item>,
    ) {
        while let Some(item) = queue.recv().await {
            match item.when {
                When::Now => {}
                When::At(at) => tokio::time::sleep_until(at.into()).await,
                When::After(pause) => tokio::time::sleep(pause).await,
                When::Released { after, or_by_flow } => {
                    self.released(direction, after, or_by_flow).await;
                }
                When::End => return,
                When::Cut => {
                    self.cut.send(Cut::Both(None)).ok();
                    return std::future::pending().await;
                }
            }
            if !self.is_black_holed() {
                // Ignore write errors. If this peer has disconnected, the task that reads from it
                // notices, and passes the disconnect on to the other peer.
                to.write_all(&item.bytes).await.ok();
            }
        }
    }

    async fn released(&self, direction: Direction, after: u64, or_by_flow: bool) {
        let mut changes = self.shared.changed.subscribe();
        // `wait_for` cannot fail, because `self.shared` keeps the `watch` sender alive.
        changes
            .wait_for(|()| {
                let state = lock(&self.shared.state);
                state.releases > after || (or_by_flow && direction.flow(&state) != Flow::Hold)
            })
            .await
            .ok();
    }
}

impl Direction {
    fn flow(self, state: &State) -> Flow {
        match self {
            Self::Requests => state.requests,
            Self::Replies => state.replies,
        }
    }
}
