use futures_util::future::join;
use tokio::sync::Notify;
use tokio::task::yield_now;
use tokio::time::advance;

use super::*;
use crate::client::config::{AskForCredentials, Credentials};
use crate::client::slots::Slot;
use crate::client::tests::{hold_clock, options, server, willing_server};

const MS: Duration = Duration::from_millis(1);

/// Creates a credentials provider that records the time of each call in milliseconds. `answer` gets
/// the call's number, and returns `None` to hang.
fn provider(
    answer: impl Fn(usize) -> Option<Result<Credentials, StoreError>> + Send + Sync + 'static,
) -> (AskForCredentials, Arc<Mutex<Vec<u128>>>) {
    let began = Instant::now();
    let asked = Arc::<Mutex<Vec<u128>>>::default();
    let times = Arc::clone(&asked);
    let ask: AskForCredentials = Arc::new(move || -> BoxFuture<'static, _> {
        lock(&times).push(began.elapsed().as_millis());
        let number = lock(&times).len();
        match answer(number) {
            Some(answer) => Box::pin(std::future::ready(answer)),
            None => Box::pin(std::future::pending()),
        }
    });
    (ask, asked)
}

fn refusal(number: usize) -> StoreError {
    StoreError::new(StoreErrorKind::Refused, format!("refusal {number}"))
}

fn nowhere() -> ConnectionAddr {
    ConnectionAddr::Tcp("127.0.0.1".to_owned(), 0)
}

fn at(address: ConnectionAddr, options: ConnectConfig) -> Arc<Node> {
    Arc::new(Node::new(
        &Endpoint::At(address),
        &Arc::new(options),
        Expected::Standalone,
    ))
}

fn watched_by(
    sentinel: ConnectionAddr,
    options: ConnectConfig,
    data: ConnectConfig,
) -> (Arc<Sentinels>, Arc<Node>) {
    let data = Arc::new(data);
    let sentinels = Arc::new(Sentinels::new(
        vec![sentinel],
        "shop".to_owned(),
        options,
        Arc::clone(&data),
    ));
    let endpoint = Endpoint::SentinelPrimary(Arc::clone(&sentinels));
    (
        sentinels,
        Arc::new(Node::new(&endpoint, &data, Expected::SentinelPrimary)),
    )
}

async fn connected(node: &Arc<Node>) -> Result<Connection, StoreError> {
    Arc::clone(node)
        .connect(
            ConnectionKey {
                runtime: Handle::current().id(),
                lane: 0,
            },
            Handle::current(),
        )
        .await
}

fn is_used(node: &Node, connection: &Connection) -> bool {
    node.usable(Lane::Plain, Handle::current().id())
        .is_some_and(|used| used.is_same(connection))
}

/// The primary that the Sentinel names. With `None`, it does not reply.
type Named = Arc<Mutex<Option<ConnectionAddr>>>;

async fn watched(primary: ConnectionAddr) -> (Named, Arc<Sentinels>, Arc<Node>) {
    let named = Arc::new(Mutex::new(Some(primary)));
    let primary = Arc::clone(&named);
    let sentinel = server(move |_| match &*lock(&primary) {
        Some(ConnectionAddr::Tcp(host, port)) => format!("*2\r\n+{host}\r\n:{port}"),
        _ => String::new(),
    });
    let (sentinels, node) = watched_by(
        sentinel.await,
        options(800, 8_000, None),
        options(800, 8_000, None),
    );
    (named, sentinels, node)
}

async fn fail_over(named: &Named) -> ConnectionAddr {
    let primary = willing_server().await;
    *lock(named) = Some(primary.clone());
    primary
}

#[tokio::test(start_paused = true)]
async fn state_reports_address_and_connection() {
    let _clock = hold_clock();
    let address = willing_server().await;
    let node = at(address.clone(), options(800, 8_000, None));
    assert_eq!(node.name(), address.to_string());
    let is_connected = || node.state(ServerRole::Primary).unwrap().is_connected;
    assert!(!is_connected());
    let connection = connected(&node).await.unwrap();
    assert!(is_connected());
    connection.close();
    assert!(!is_connected());
}

#[tokio::test(start_paused = true)]
async fn silent_connection_is_replaced_unless_it_replies_first() {
    let _clock = hold_clock();
    for replies in [false, true] {
        let node = at(willing_server().await, options(800, 8_000, None));
        let old = connected(&node).await.unwrap();
        let health = old.health().unwrap();
        health.note_wait(health.replies());
        if replies {
            yield_now().await;
            health.note_reply();
            // Two handshakes take longer than the spare connection would have needed.
            for _ in 0..2 {
                node.endpoint.open(&node.lanes[0]).await.unwrap();
            }
        } else {
            health.closed().await;
        }
        assert_eq!(is_used(&node, &old), replies);
        assert!(node.usable(Lane::Plain, Handle::current().id()).is_some());
    }
}

#[tokio::test(start_paused = true)]
async fn failed_switch_pauses_reconnecting() {
    let _clock = hold_clock();
    let node = at(willing_server().await, options(800, 8_000, None));
    let connection = connected(&node).await.unwrap();
    node.note_failed_switch();
    for is_over in [false, true] {
        advance(RECONNECT_PAUSE / 2).await;
        assert_eq!(
            (node.close_wrong_server(&connection), connection.is_usable()),
            (is_over, !is_over)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn attempts_without_a_reply_become_rarer() {
    let (hangs, asked) = provider(|_| None);
    let node = at(nowhere(), options(900, 90, Some(hangs)));
    let route = Route::to(Slot(0), Lane::Plain);
    while lock(&asked).len() < 4 {
        let began = Instant::now();
        let error = node
            .connection(&route, Deadline::start(900 * MS), &Handle::current())
            .await
            .err()
            .unwrap();
        assert_eq!(error.kind(), StoreErrorKind::Timeout);
        assert!(
            began.elapsed() <= 90 * MS,
            "a caller waits for at most the connect timeout"
        );
    }
    let intervals: Vec<_> = lock(&asked)
        .windows(2)
        .map(|pair| pair[1] - pair[0])
        .collect();
    std::assert_matches!(
        intervals[..],
        [1_000..=2_001, 2_000..=4_001, 2_000..=4_001],
        "{intervals:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn callers_share_a_rejection_and_the_next_attempt_is_delayed() {
    let (refuses, asked) = provider(|number| Some(Err(refusal(number))));
    let node = at(nowhere(), options(800, 8_000, Some(refuses)));
    for _ in 0..2 {
        assert!(matches!(
            join(connected(&node), connected(&node)).await,
            (Err(_), Err(_))
        ));
        advance(MS).await;
    }
    assert_eq!(*lock(&asked), [0, RECONNECT_PAUSE.as_millis()]);
}

#[tokio::test(start_paused = true)]
async fn credentials_are_refreshed_and_retried_before_they_expire() {
    let clock = hold_clock();
    let first = || Credentials::password("secret").valid_for(1_600 * MS);
    let (once, asked) = provider(move |number| {
        Some(if number == 1 {
            Ok(first())
        } else {
            Err(refusal(number))
        })
    });
    let _link = connected(&at(willing_server().await, options(800, 8_000, Some(once))))
        .await
        .unwrap();
    drop(clock);
    sleep(1_599 * MS).await;
    assert_eq!(*lock(&asked), [0, 1_200, 1_400]);
}

#[tokio::test(start_paused = true)]
async fn primary_search_reports_the_last_sentinel_error() {
    for (connect, refusals, takes, why) in [
        (8_000, 0, 8_000, "no response within"),
        (800, 0, 800, "no response within"),
        (8_000, 2, 8_000, "refusal 2"),
        (8_000, 99, 550, "refusal 5"),
    ] {
        let (refuses, _) =
            provider(move |number| (number <= refusals).then(|| Err(refusal(number))));
        let (_, node) = watched_by(
            nowhere(),
            options(800, connect, Some(refuses)),
            options(800, connect, None),
        );
        let began = Instant::now();
        let error = node.endpoint.open(&node.lanes[0]).await.err().unwrap();
        assert!(error.to_string().contains(why), "{error}");
        assert_eq!(began.elapsed(), takes * MS, "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn followed_primary_is_used_until_it_changes() {
    let _clock = hold_clock();
    let (named, sentinels, node) = watched(willing_server().await).await;
    let connection = connected(&node).await.unwrap();
    assert!(!is_used(&node, &connection));
    sentinels.note_followed();
    assert!(is_used(&node, &connection));
    fail_over(&named).await;
    sentinels
        .query_all(Instant::now() + 800 * MS)
        .await
        .unwrap();
    assert!(!is_used(&node, &connection));
}

#[tokio::test(start_paused = true)]
async fn unresponsive_sentinels_do_not_cost_the_connection() {
    let clock = hold_clock();
    let (named, _, node) = watched(willing_server().await).await;
    let connection = connected(&node).await.unwrap();
    *lock(&named) = None;
    drop(clock);
    advance(MS).await;
    let began = Instant::now();
    assert!(connected(&node).await.unwrap().is_same(&connection));
    assert_eq!(began.elapsed(), 200 * MS);
}

#[tokio::test(start_paused = true)]
async fn primary_replaced_during_the_handshake_is_not_used() {
    let _clock = hold_clock();
    let greeted = Arc::new(Notify::new());
    let greeting = Arc::clone(&greeted);
    let old = server(move |command| {
        if command.starts_with("HELLO") {
            greeting.notify_one();
        }
        "+OK".to_owned()
    });
    let (named, sentinels, node) = watched(old.await).await;
    let mut connecting = Box::pin(node.endpoint.open(&node.lanes[0]));
    select(pin!(greeted.notified()), &mut connecting).await;
    let new = fail_over(&named).await;
    sentinels
        .query_all(Instant::now() + 800 * MS)
        .await
        .unwrap();
    assert_eq!(connecting.await.unwrap().address(), Some(&new));
}

#[tokio::test(start_paused = true)]
async fn stale_connection_is_closed_before_following_starts() {
    let _clock = hold_clock();
    let (named, sentinels, node) = watched(willing_server().await).await;
    let old = connected(&node).await.unwrap();
    fail_over(&named).await;
    let follower = Arc::clone(&sentinels);
    tokio::spawn(async move { follower.follow(&node).await });
    while !sentinels.is_followed() {
        yield_now().await;
    }
    assert!(!old.is_usable());
}

#[test]
fn entries_of_other_runtimes_are_pruned_unless_connecting() {
    let runtimes = [(); 3].map(|()| {
        tokio::runtime::Builder::new_current_thread()
            .build()
            .unwrap()
    });
    let [idle, connecting, new] = runtimes.map(|runtime| {
        let id = runtime.handle().id();
        runtime.shutdown_background();
        ConnectionKey {
            runtime: id,
            lane: 0,
        }
    });
    let entries = LaneStates::default();
    let _held = entries.connecting(connecting);
    entries.connecting(idle);
    entries.connecting(new);
    assert_eq!(
        [idle, connecting, new].map(|key| entries.with(key, |_| ()).is_some()),
        [false, true, true]
    );
}
