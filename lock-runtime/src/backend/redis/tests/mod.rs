//! Tests of [`RedisBackend`], and [`Scripted`], a fake server that replies step by step. With it, no
//! timeout occurs unless a step advances the clock.

mod batches;
mod connections;
mod external;
mod in_doubt;
mod releases;
mod replay;
mod replicas;
mod retries;
#[cfg(unix)]
mod routing;
#[cfg(unix)]
mod subscriptions;

use std::future::ready;

use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::oneshot::{Sender, channel};
use tokio::time::{advance, pause, resume, timeout};

use super::*;
use crate::client::config::{ConnectConfig, ConnectSettings};
use crate::client::connection::external::External;
use crate::client::connection::server::Expected;
use crate::client::router::cluster::Cluster;
use crate::client::router::node::{Endpoint, Node};
use crate::client::tests::{listen, local, local_info, options, unused_connection};
use crate::types::error::StoreErrorKind;
use Step::{Disconnects, Replies};

/// Long enough for a busy machine.
const PATIENCE: Duration = Duration::from_secs(10);
pub(crate) const TIMEOUT: Duration = Duration::from_mins(50);

pub(crate) const GRANTS: Step = Replies("*2\r\n:0\r\n:0");
pub(crate) const FORBIDS: Step = Replies("-NOPERM no");
pub(crate) const IS_REPLICA: Step = Replies("-READONLY a replica");
pub(crate) const WRONG_TYPE: Step = Replies("-WRONGTYPE no string");
pub(crate) const NOT_NOW: Step = Replies("-TRYAGAIN half moved");

#[derive(Debug, Clone, Copy)]
pub(crate) enum Step {
    /// Replies to a request. `PORT` is replaced by the server's port.
    Replies(&'static str),
    /// Reads a request and closes its connection.
    Disconnects,
    /// Reads a request without replying, and advances the clock by a third of the timeout.
    Stalls,
}

type Received = (String, Sender<&'static str>);

pub(crate) struct Scripted {
    requests: UnboundedReceiver<Received>,
    last_command: String,
    last_argument: String,
}

impl Scripted {
    /// Starts a server, and a backend that has already used its connection.
    pub(crate) async fn start(router: fn(u16) -> Router) -> (Self, RedisBackend) {
        let (test, requests) = unbounded_channel();
        let port = listen(move |command, port| Self::answer(command, port, test.clone())).await;
        let backend = RedisBackend::new(router(port), Arc::default(), TIMEOUT);
        backend
            .client
            .router
            .connect_all(Deadline::start(PATIENCE))
            .await
            .unwrap();
        let mut server = Self {
            requests,
            last_command: String::new(),
            last_argument: String::new(),
        };
        server
            .plays(&[Replies(":1")], backend.check(&target("a")))
            .await
            .unwrap();
        (server, backend)
    }

    /// Forwards lock commands to the test, and replies to all others itself.
    async fn answer(command: String, port: u16, test: UnboundedSender<Received>) -> Option<String> {
        let reply = match command.split_once(' ') {
            Some(("EVAL" | "EVALSHA", arguments))
                if arguments.ends_with(" 0") && !arguments.contains("token") =>
            {
                ":1"
            }
            Some(("SET" | "EVAL" | "EVALSHA" | "SCAN", _)) => {
                let (sender, reply) = channel();
                test.send((command, sender)).ok()?;
                reply.await.ok()?
            }
            Some(("WAIT", _)) => ":0",
            Some(("CLUSTER", "SLOTS")) => "*1\r\n*3\r\n:0\r\n:16383\r\n*2\r\n+127.0.0.1\r\n:PORT",
            _ => "+OK",
        };
        Some(reply.replace("PORT", &port.to_string()))
    }

    /// Runs `call`, and asserts that it sends exactly the requests that `steps` expect.
    pub(crate) async fn plays<T>(&mut self, steps: &[Step], call: impl Future<Output = T>) -> T {
        let mut left = steps.len();
        let mut held = Vec::new();
        let script = async {
            for step in steps {
                match *step {
                    Replies(answer) => self.request().await.send(answer).unwrap(),
                    Disconnects => drop(self.request().await),
                    Step::Stalls => {
                        held.push(self.request().await);
                        pause();
                        advance(TIMEOUT / 3).await;
                        resume();
                    }
                }
                left -= 1;
            }
            self.request().await
        };
        let result = tokio::select! {
            result = call => result,
            _ = script => panic!("one more request after {steps:?}"),
        };
        assert_eq!(left, 0, "steps are left of {steps:?}");
        result
    }

    async fn request(&mut self) -> Sender<&'static str> {
        let (command, answer) = timeout(PATIENCE, self.requests.recv())
            .await
            .expect("the call hangs")
            .unwrap();
        let mut words = command.split(' ').map(str::to_owned);
        self.last_command = words.next().unwrap();
        self.last_argument = words.next_back().unwrap();
        answer
    }
}

fn patient_dial() -> Arc<ConnectConfig> {
    let millis = TIMEOUT.as_secs() * 1000;
    Arc::new(options(millis, millis, None))
}

pub(crate) fn one_server(port: u16) -> Router {
    Node::new(
        &Endpoint::At(local(port)),
        &patient_dial(),
        Expected::Standalone,
    )
    .into()
}

fn with_replicas(port: u16, replicas: u32) -> Router {
    let settings = ConnectSettings {
        connect_timeout: TIMEOUT,
        response_timeout: TIMEOUT,
        replicas,
        replicas_within: PATIENCE,
        ..ConnectSettings::default()
    };
    let options = Arc::new(ConnectConfig::new(local_info(), settings));
    Node::new(&Endpoint::At(local(port)), &options, Expected::Standalone).into()
}

pub(crate) fn one_node(port: u16) -> Router {
    Cluster::new(vec![local(port)], patient_dial()).into()
}

pub(crate) fn target(key: &str) -> LockTarget {
    LockTarget::exclusive(key, "token", TIMEOUT)
}

#[tokio::test]
async fn only_a_plain_attempt_uses_set() {
    let (mut server, backend) = Scripted::start(one_server).await;
    let plain = AcquireOptions::default();
    let abandoned = [Arc::<str>::from("dead")];
    for (ask, command) in [
        (plain, "SET"),
        (
            AcquireOptions {
                watch: true,
                ..plain
            },
            "EVALSHA",
        ),
        (
            AcquireOptions {
                names_holder: true,
                ..plain
            },
            "EVALSHA",
        ),
        (
            AcquireOptions {
                abandoned: &abandoned,
                ..plain
            },
            "EVALSHA",
        ),
    ] {
        server
            .plays(
                &[GRANTS],
                backend.acquire(&target("a"), ask, &InDoubt::default()),
            )
            .await
            .unwrap();
        assert_eq!(server.last_command, command);
    }
}

#[tokio::test]
async fn failed_release_reports_the_current_value() {
    let (mut server, backend) = Scripted::start(one_server).await;
    let mut release = async |mode: Mode, steps: &[Step]| {
        let target = LockTarget {
            mode,
            ..target("a")
        };
        let late = InDoubt::default();
        server
            .plays(steps, backend.release(&target, Duration::ZERO, &late))
            .await
    };
    let found = release(
        Mode::Exclusive,
        &[Replies(":0"), Replies("*2\r\n:5\r\n$5\r\nother")],
    )
    .await;
    std::assert_matches!(found, Ok(Released::HeldByOther(Some(value))) if value == "other");
    std::assert_matches!(
        release(Mode::Exclusive, &[Replies(":0"), WRONG_TYPE]).await,
        Ok(Released::HeldByOther(None))
    );
    assert!(
        release(Mode::Exclusive, &[Replies(":0"), FORBIDS])
            .await
            .is_err()
    );
    std::assert_matches!(
        release(Mode::Shared, &[Replies("*1\r\n:1")]).await,
        Ok(Released::Expired)
    );
}

#[tokio::test]
async fn check_treats_wrong_type_as_lost_and_noperm_as_an_error() {
    let (mut server, backend) = Scripted::start(one_server).await;
    assert!(
        !server
            .plays(&[WRONG_TYPE], backend.check(&target("a")))
            .await
            .unwrap()
            .held
    );
    assert!(
        server
            .plays(&[FORBIDS], backend.check(&target("a")))
            .await
            .is_err()
    );
}

#[tokio::test]
async fn acquire_does_not_overtake_a_background_release() {
    let (mut server, backend) = Scripted::start(one_server).await;
    let target = target("a");
    let sent = InDoubt::default();
    backend.release_in_background(&target, Duration::ZERO, Box::new(drop));
    server
        .plays(
            &[Replies(":1"), Replies("+OK")],
            backend.acquire(&target, AcquireOptions::default(), &sent),
        )
        .await
        .unwrap();
    assert_eq!(server.last_command, "SET");
}

#[tokio::test(start_paused = true)]
async fn background_release_is_late_well_before_the_timeout() {
    let within = Duration::from_millis(400);
    let backend = Arc::new(RedisBackend::new(one_server(0), Arc::default(), within));
    let (sender, mut outcomes) = unbounded_channel();
    let release = backend.releases.begin(
        &unused_connection(),
        "lock:a".into(),
        Box::new(move |outcome| sender.send(outcome).unwrap()),
    );
    release.0.on_sent();
    tokio::spawn(backend.serve().unwrap());
    assert!(
        timeout(within / 8, outcomes.recv()).await.is_err(),
        "the server has time to answer"
    );
    assert!(matches!(
        timeout(within / 4, outcomes.recv()).await,
        Ok(Some(BackgroundOutcome::Late(_)))
    ));
}

#[tokio::test]
async fn scan_is_retried_after_a_disconnect_but_not_a_rejection() {
    let (mut server, backend) = Scripted::start(one_server).await;
    let search = || backend.search("*", 10, Instant::now() + TIMEOUT);
    let found = server
        .plays(
            &[Disconnects, Replies("*2\r\n$1\r\n0\r\n*1\r\n$1\r\na")],
            search(),
        )
        .await;
    assert_eq!(found.unwrap().keys, ["a"]);
    assert_eq!(
        server.plays(&[FORBIDS], search()).await.unwrap_err().kind(),
        StoreErrorKind::Refused
    );
    assert!(
        backend.topology().servers[0].is_connected,
        "a connection that answers is kept"
    );
}

#[tokio::test]
async fn disconnect_is_not_reported_as_lacking_wait() {
    let port =
        listen(|command, _| ready((!command.starts_with("WAIT")).then(|| "+OK".to_owned()))).await;
    let router = with_replicas(port, 1);
    let error = router
        .connect_all(Deadline::start(PATIENCE))
        .await
        .err()
        .unwrap();
    assert_eq!(error.kind(), StoreErrorKind::Connection, "{error}");
}

#[tokio::test]
async fn fencing_token_is_returned_only_if_counted() {
    let (mut server, backend) = Scripted::start(one_server).await;
    let target = target("a");
    let sent = InDoubt::default();
    let ask = AcquireOptions {
        watch: true,
        ..AcquireOptions::default()
    };
    for (step, counted) in [(GRANTS, None), (Replies("*2\r\n:0\r\n:1"), Some(1))] {
        let attempt = server
            .plays(&[step], backend.acquire(&target, ask, &sent))
            .await;
        assert!(
            matches!(attempt, Ok(AcquireReply::Granted { fence }) if fence == counted),
            "{step:?}"
        );
    }
}

/// Guarantee 1: the leases of a remote backend count the time that the machine is suspended.
#[tokio::test]
async fn redis_is_remote() {
    let backend = RedisBackend::new(one_server(0), Arc::default(), TIMEOUT);
    assert!(backend.capabilities().is_remote);
}

/// Guarantee 1: Redis cannot lock keys of several slots atomically.
#[test]
fn key_in_another_slot_is_rejected_in_any_position() {
    let mut target = target("{a}");
    target.keys = ["{a}1", "{a}2", "{a}3"]
        .into_iter()
        .map(Arc::from)
        .collect();
    assert!(check_one_slot(&target).is_ok());
    for index in 0..3 {
        let mut target = target.clone();
        target.keys[index] = "{b}".into();
        assert!(check_one_slot(&target).is_err(), "{index}");
    }
}
