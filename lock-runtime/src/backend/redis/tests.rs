//! The backend at a server that answers as a test says. No time limit is reached unless the test moves the clock.

use std::collections::VecDeque;
use std::io::Write as _;
use std::net::{TcpListener, TcpStream};
use std::sync::mpsc::{Sender, channel};
use std::thread;

use redis::{IntoConnectionInfo as _, Parser, RedisError};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::time::{advance, pause, resume, timeout};

use super::*;
use crate::error::StoreErrorKind;
use Step::{HangsUp, Says};

/// Long for any machine.
const PATIENCE: Duration = Duration::from_secs(10);
pub(super) const TIMEOUT: Duration = Duration::from_secs(3000);

pub(super) const GRANTS: Step = Says("*2\r\n:0\r\n:0");
pub(super) const FORBIDS: Step = Says("-NOPERM no");
pub(super) const IS_REPLICA: Step = Says("-READONLY a replica");
pub(super) const WRONG_TYPE: Step = Says("-WRONGTYPE no string");
pub(super) const NOT_NOW: Step = Says("-TRYAGAIN half moved");

/// What the server does next.
#[derive(Debug, Clone, Copy)]
pub(super) enum Step {
    /// Answers a request. `PORT` stands for its own port.
    Says(&'static str),
    /// Reads a request, and closes its connection.
    HangsUp,
    /// Reads a request, and holds it.
    Holds,
    /// The same, and a third of the timeout passes.
    IsSilent,
    /// Answers the oldest request that it holds.
    SaysLate(&'static str),
    /// Closes the connection of that request.
    HangsUpLate,
}

/// The name of a command, and where its answer goes.
type Received = (String, Sender<&'static str>);

pub(super) struct Scripted {
    requests: UnboundedReceiver<Received>,
    last_command: String,
}

impl Scripted {
    /// A server, and a backend whose connection to it has been in use.
    pub(super) async fn start(source: fn(u16) -> Source) -> (Self, RedisBackend) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let (port, (sender, requests)) = (listener.local_addr().unwrap().port(), unbounded_channel());
        thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                let sender = sender.clone();
                thread::spawn(move || serve(&stream, port, &sender));
            }
        });
        let backend = RedisBackend::new(source(port), TIMEOUT);
        backend.asker.source.probe(AnswerDeadline::start(PATIENCE)).await.unwrap();
        let mut server = Self { requests, last_command: String::new() };
        server.plays(&[Says(":1")], backend.check(&claim("a"))).await.unwrap();
        (server, backend)
    }

    /// The result of a call that sends a request for each step that reads one, and no other.
    pub(super) async fn plays<T>(&mut self, steps: &[Step], call: impl Future<Output = T>) -> T {
        let (mut left, mut held) = (steps.len(), VecDeque::new());
        let script = async {
            for step in steps {
                match *step {
                    Says(answer) => self.request().await.send(answer).unwrap(),
                    HangsUp => drop(self.request().await),
                    Step::Holds => held.push_back(self.request().await),
                    Step::IsSilent => {
                        held.push_back(self.request().await);
                        pause();
                        advance(TIMEOUT / 3).await;
                        resume();
                    }
                    Step::SaysLate(answer) => held.pop_front().unwrap().send(answer).unwrap(),
                    Step::HangsUpLate => drop(held.pop_front()),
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
        let (command, answer) =
            timeout(PATIENCE, self.requests.recv()).await.expect("the call hangs").unwrap();
        self.last_command = command;
        answer
    }
}

/// Serves one connection. What concerns locks is answered by the test.
fn serve(mut stream: &TcpStream, port: u16, test: &UnboundedSender<Received>) -> Option<()> {
    let mut parser = Parser::new();
    stream.set_nodelay(true).ok()?;
    loop {
        let command: Vec<String> = redis::from_redis_value_ref(&parser.parse_value(stream).ok()?).ok()?;
        let answer = match command[0].as_str() {
            "SET" | "EVAL" | "EVALSHA" | "SCAN" => {
                let (sender, answer) = channel();
                test.send((command[0].clone(), sender)).ok()?;
                answer.recv().ok()?
            }
            "CLUSTER" if command[1] == "SLOTS" => "*1\r\n*3\r\n:0\r\n:16383\r\n*2\r\n+127.0.0.1\r\n:PORT",
            _ => "+OK",
        };
        stream.write_all((answer.replace("PORT", &port.to_string()) + "\r\n").as_bytes()).ok()?;
    }
}

fn dial() -> Arc<Dial> {
    let settings =
        DialSettings { connect_timeout: TIMEOUT, response_timeout: TIMEOUT, ..DialSettings::default() };
    Arc::new(Dial::new("redis://127.0.0.1".into_connection_info().unwrap(), settings))
}

fn local(port: u16) -> redis::ConnectionAddr {
    redis::ConnectionAddr::Tcp("127.0.0.1".to_owned(), port)
}

pub(super) fn one_server(port: u16) -> Source {
    Connections::new(&Endpoint::At(local(port)), &dial(), Expected::Standalone).into()
}

pub(super) fn one_node(port: u16) -> Source {
    Cluster::new(vec![local(port)], dial()).into()
}

/// A link for a test that sends nothing over it.
pub(super) fn unused_link() -> link::Link {
    link::Link::given(Given::pool(std::future::pending::<Result<redis::aio::MultiplexedConnection, String>>))
}

pub(super) fn claim(key: &str) -> Claim {
    let keys = crate::util::OneOrMany::one(key.into());
    Claim { keys, token: "token".into(), ttl: TIMEOUT, mode: Mode::Exclusive, fence: None }
}

pub(super) fn error(reply: &str) -> RedisError {
    Parser::new().parse_value(format!("-{reply}\r\n").as_bytes()).unwrap().extract_error().unwrap_err()
}

/// Promise 4: a plain `SET` says nothing of the holder, and is refused by a token that has none.
#[tokio::test]
async fn an_attempt_that_needs_more_than_yes_or_no_is_a_script() {
    let (mut server, backend) = Scripted::start(one_server).await;
    let (plain, dead) = (Ask::default(), [Arc::<str>::from("dead")]);
    for (ask, command) in [
        (plain, "SET"),
        (Ask { watch: true, ..plain }, "EVALSHA"),
        (Ask { names_holder: true, ..plain }, "EVALSHA"),
        (Ask { dead: &dead, ..plain }, "EVALSHA"),
    ] {
        server.plays(&[GRANTS], backend.acquire(&claim("a"), ask, &Unanswered::default())).await.unwrap();
        assert_eq!(server.last_command, command);
    }
}

/// Promise 4: another holder is named only where one was seen. Others who have a share have taken nothing away.
#[tokio::test]
async fn a_release_that_finds_its_token_gone_says_what_is_there() {
    let (mut server, backend) = Scripted::start(one_server).await;
    let mut release = async |mode: Mode, steps: &[Step]| {
        let (claim, late) = (Claim { mode, ..claim("a") }, Unanswered::default());
        server.plays(steps, backend.release(&claim, Duration::ZERO, &late)).await
    };
    let found = release(Mode::Exclusive, &[Says(":0"), Says("*2\r\n:5\r\n$5\r\nother")]).await;
    assert!(matches!(found, Ok(Released::HeldByOther(Some(value))) if value == "other"));
    assert!(matches!(
        release(Mode::Exclusive, &[Says(":0"), WRONG_TYPE]).await,
        Ok(Released::HeldByOther(None))
    ));
    assert!(release(Mode::Exclusive, &[Says(":0"), FORBIDS]).await.is_err());
    assert!(matches!(release(Mode::Shared, &[Says("*1\r\n:1")]).await, Ok(Released::Expired)));
}

/// Promise 4.
#[tokio::test]
async fn a_key_of_another_type_is_lost_and_one_that_cannot_be_read_is_not() {
    let (mut server, backend) = Scripted::start(one_server).await;
    assert!(!server.plays(&[WRONG_TYPE], backend.check(&claim("a"))).await.unwrap().held);
    assert!(server.plays(&[FORBIDS], backend.check(&claim("a"))).await.is_err());
}

/// Promise 4: a caller is not refused by the lock that it has just released.
#[tokio::test]
async fn an_attempt_does_not_overtake_a_detached_release() {
    let (mut server, backend) = Scripted::start(one_server).await;
    let (claim, sent) = (claim("a"), Unanswered::default());
    backend.release_detached(&claim, Duration::ZERO, Box::new(drop));
    server.plays(&[Says(":1"), Says("+OK")], backend.acquire(&claim, Ask::default(), &sent)).await.unwrap();
    assert_eq!(server.last_command, "SET");
}

/// Promise 3: there is time left to release it in another way.
#[tokio::test(start_paused = true)]
async fn a_detached_release_without_an_answer_is_overdue_well_before_the_timeout() {
    let within = Duration::from_millis(400);
    let backend = Arc::new(RedisBackend::new(one_server(0), within));
    let (sender, mut outcomes) = unbounded_channel();
    let release = backend.releases.begin(Box::new(move |outcome| sender.send(outcome).unwrap()));
    release.mark_sent();
    tokio::spawn(backend.serve().unwrap());
    assert!(matches!(timeout(within / 2, outcomes.recv()).await, Ok(Some(DetachedOutcome::Overdue))));
}

/// Promise 9.
#[tokio::test]
async fn a_search_begins_again_when_its_connection_ends_and_not_when_it_is_refused() {
    let (mut server, backend) = Scripted::start(one_server).await;
    let search = || backend.search("*", 10, Instant::now() + TIMEOUT);
    let found = server.plays(&[HangsUp, Says("*2\r\n$1\r\n0\r\n*1\r\n$1\r\na")], search()).await;
    assert_eq!(found.unwrap().keys, ["a"]);
    assert_eq!(server.plays(&[FORBIDS], search()).await.unwrap_err().kind(), StoreErrorKind::Refused);
}
