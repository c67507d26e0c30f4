//! A multi-key release admits the next local caller before its reply. That saves a round trip, and
//! no guarantee may depend on which of the two commands Redis executes first.

use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use lock_runtime::{
    LockError, LockGuard, LockManager, LockManagerBuilder, LockRequest, OnDrop, ReleaseOutcome,
};
use tests::cluster::{ClusterSet, slot_of};
use tests::locks::hold;
use tests::managers::{behind_a_proxy, patient};
use tests::poll::poll_once;
use tests::proxy::{Command, Fault, Proxy};
use tests::quorum::{QuorumSet, url_through};
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};
use tokio::time::timeout;

/// Longer than any test, so that no timeout or expiry can make one pass.
const LONG: Duration = Duration::from_mins(5);
/// The holder has the first two keys. The next caller needs the second, and maybe the third.
const ORDER: &str = "{shop}:order:1";
const PRODUCT: &str = "{shop}:product";
const NEXT_ORDER: &str = "{shop}:order:2";

type Mode = fn(LockRequest) -> LockRequest;

const MODES: [(&str, Mode); 3] = [
    ("exclusive", |request| request),
    ("shared", LockRequest::shared),
    ("permits", |request| request.permits(2)),
];

fn builder() -> LockManagerBuilder {
    patient().response_timeout(LONG)
}

async fn start_server() -> RedisServer {
    let server = RedisServer::start().await;
    server.load_scripts().await;
    server
}

async fn connect(server: &RedisServer) -> (Proxy, LockManager) {
    let proxy = Proxy::start(server.port());
    let locks = builder().connect(&proxy.url()).await.unwrap();
    (proxy, locks)
}

fn cart(locks: &LockManager) -> LockRequest {
    locks.lock_all([ORDER, PRODUCT], LONG)
}

fn next_cart(locks: &LockManager) -> LockRequest {
    locks.lock_all([NEXT_ORDER, PRODUCT], LONG).wait(PATIENCE)
}

/// Polls a future once, which queues a call or writes its command.
fn start<'a, T>(future: impl Future<Output = T> + Send + 'a) -> BoxFuture<'a, T> {
    let mut future = future.boxed();
    assert!(poll_once(future.as_mut()).is_pending());
    future
}

/// Matches the release of this guard, whose last arguments are the token and the retention.
fn release_of(holder: &LockGuard) -> impl Fn(&Command) -> bool + Clone + use<> {
    let arguments = [holder.token().to_owned(), "0".to_owned()];
    move |command| command.words().ends_with(&arguments)
}

fn is_for_next_order(command: &Command) -> bool {
    command.is_script_on(&format!("lock:{NEXT_ORDER}"))
}

/// Asserts that the guards still have their keys, and that no key remains after their release.
async fn assert_clean_end(
    server: &RedisServer,
    locks: &LockManager,
    guards: impl IntoIterator<Item = Result<LockGuard, LockError>>,
) {
    for guard in guards {
        let guard = guard.unwrap();
        guard.extend(LONG).await.unwrap();
        guard.release().await;
    }
    eventually("all keys are deleted", PATIENCE, async || {
        server.keys("lock:*").await.is_empty()
    })
    .await;
    locks.shutdown(PATIENCE).await.unwrap();
}

/// Guarantee 12: the next caller gets its own ttl, because it sends its own request.
#[tokio::test]
async fn next_request_is_sent_before_the_reply_to_the_release() {
    let server = start_server().await;
    for (name, mode) in MODES {
        for keys in [&[PRODUCT][..], &[NEXT_ORDER, PRODUCT]] {
            println!("{name}, {keys:?}");
            let (proxy, locks) = connect(&server).await;
            let holder = hold(cart(&locks)).await;
            let request = locks.lock_all(keys.iter().copied(), LONG * 2).wait(LONG);
            let next = tokio::spawn(start(mode(request).acquire(OnDrop::Release)));
            proxy.next_where(release_of(&holder), Fault::HoldReply);
            let release = tokio::spawn(holder.release());
            eventually("the next caller has the key", PATIENCE, async || {
                let ttl = server.pttl(&format!("lock:{PRODUCT}")).await;
                ttl > i64::try_from(LONG.as_millis()).unwrap()
            })
            .await;
            assert!(!release.is_finished() && !next.is_finished());
            proxy.release();
            assert_eq!(release.await.unwrap(), ReleaseOutcome::Released);
            assert_clean_end(&server, &locks, [next.await.unwrap()]).await;
        }
    }
}

fn faults() -> [Fault; 5] {
    let delay = Duration::from_millis(20);
    [
        Fault::DelayRequest(delay),
        Fault::DelayReply(delay),
        Fault::CutRequest,
        Fault::CutReply,
        Fault::error("NOSCRIPT No matching script."),
    ]
}

/// Guarantees 1, 3 and 4. The caller without `wait` sends before the release can be repeated.
#[tokio::test]
async fn faulty_or_cancelled_release_rejects_no_local_caller() {
    // The managers of this test keep their threads until the ttl ends.
    if tests::process::ran_in_separate_process().await {
        return;
    }
    let server = start_server().await;
    for (name, mode) in MODES {
        for fault in faults() {
            for is_cancelled in [false, true] {
                println!("{name}, {fault:?}, cancelled: {is_cancelled}");
                let (proxy, locks) = connect(&server).await;
                let holder = hold(cart(&locks)).await;
                let next = start(mode(next_cart(&locks)).acquire(OnDrop::Release));
                let is_release = release_of(&holder);
                proxy.next_where(is_release.clone(), fault.clone());
                let release = start(holder.release());
                let without_wait = start(mode(locks.lock(ORDER, LONG)).acquire(OnDrop::Release));
                let (next, without_wait, ()) = tokio::join!(next, without_wait, async move {
                    if !is_cancelled {
                        assert_ne!(release.await, ReleaseOutcome::NotHeld);
                    }
                });
                assert!(proxy.commands().iter().any(is_release));
                assert_clean_end(&server, &locks, [next, without_wait]).await;
            }
        }
    }
}

/// Asserts that the next caller keeps waiting for longer than a response timeout while the proxy
/// holds the release and the commands that match `is_held`, and then gets the lock.
async fn assert_next_caller_outlasts_timeout(is_held: fn(&Command) -> bool) {
    let (server, proxy, locks) = behind_a_proxy().await;
    let holder = hold(cart(&locks)).await;
    let next = tokio::spawn(start(
        next_cart(&locks)
            .wait(PATIENCE * 6)
            .acquire(OnDrop::Release),
    ));
    proxy.every_where(release_of(&holder), Fault::HoldRequest);
    proxy.every_where(is_held, Fault::HoldRequest);
    assert_eq!(holder.release().await, ReleaseOutcome::Unknown);

    // This request starts after that of the next caller, so it also times out later.
    proxy.every_where(
        |command| command.is_script_on("lock:later"),
        Fault::HoldRequest,
    );
    locks.inspect("later").await.unwrap_err();
    assert!(!next.is_finished(), "{:?}", next.await);

    proxy.pass();
    next.await.unwrap().unwrap().release().await;
    assert_clean_end(&server, &locks, []).await;
}

/// Guarantees 1 and 3. The release continues in the background. The next request is repeated on a
/// new connection, and finds the keys held.
#[tokio::test]
async fn next_caller_outlasts_a_release_that_times_out() {
    assert_next_caller_outlasts_timeout(|_| false).await;
}

#[tokio::test]
async fn next_caller_retries_if_its_request_times_out_with_the_release() {
    assert_next_caller_outlasts_timeout(is_for_next_order).await;
}

/// Readers and permit holders never keep local callers from sending, so a writer waits for them in
/// Redis (guarantees 1, 3 and 4).
#[tokio::test]
async fn writer_follows_the_faulty_release_of_shared_keys() {
    let server = start_server().await;
    for (name, mode) in &MODES[1..] {
        for fault in faults() {
            println!("{name}, {fault:?}");
            let (proxy, locks) = connect(&server).await;
            let holder = hold(mode(cart(&locks))).await;
            let next = start(next_cart(&locks).acquire(OnDrop::Release));
            let is_release = release_of(&holder);
            proxy.next_where(is_release.clone(), fault);
            drop(start(holder.release()));
            let guards = tokio::join!(next, locks.lock(ORDER, LONG).acquire(OnDrop::Release));
            assert!(proxy.commands().iter().any(is_release));
            assert_clean_end(&server, &locks, <[_; 2]>::from(guards)).await;
        }
    }
}

/// Guarantees 1 and 4. Each runtime has its own connection.
#[tokio::test]
async fn request_that_overtakes_the_release_waits_for_it() {
    let server = start_server().await;
    for (name, mode) in MODES {
        println!("{name}");
        let (proxy, locks) = connect(&server).await;
        let holder = hold(cart(&locks)).await;
        let token = holder.token().to_owned();
        let next = tokio::spawn(start(mode(next_cart(&locks)).acquire(OnDrop::Release)));
        let is_release = release_of(&holder);
        proxy.next_where(is_release.clone(), Fault::HoldRequest);
        let release = tokio::task::spawn_blocking(move || {
            let runtime = tokio::runtime::Runtime::new().unwrap();
            runtime.block_on(async { timeout(PATIENCE * 2, holder.release()).await })
        });
        let held = proxy.wait_for_where(is_release).await;
        let overtaking = proxy.wait_for_where(is_for_next_order).await;
        assert_ne!(held.connection, overtaking.connection);

        let mut without_wait = start(mode(locks.lock(ORDER, LONG)).acquire(OnDrop::Release));
        // This reply follows those of both requests.
        locks.inspect("another").await.unwrap();
        assert!(poll_once(without_wait.as_mut()).is_pending() && !next.is_finished());
        assert_eq!(server.get(&format!("lock:{PRODUCT}")).await, Some(token));

        proxy.release();
        assert_eq!(release.await.unwrap(), Ok(ReleaseOutcome::Released));
        assert_clean_end(&server, &locks, [next.await.unwrap(), without_wait.await]).await;
    }
}

/// Guarantee 4: the pending release of any of the caller's keys counts.
#[tokio::test]
async fn multi_key_caller_waits_for_the_release_of_any_of_its_keys() {
    let server = start_server().await;
    // Keys are sorted, so `ORDER` is the first, the middle and the last one.
    for others in [
        ["{shop}:y", "{shop}:z"],
        ["{shop}:a", "{shop}:z"],
        ["{shop}:a", "{shop}:b"],
    ] {
        let (proxy, locks) = connect(&server).await;
        let holder = hold(cart(&locks)).await;
        let next = start(
            locks
                .lock(PRODUCT, LONG)
                .wait(PATIENCE)
                .acquire(OnDrop::Release),
        );
        let no_script = Fault::error("NOSCRIPT No matching script.");
        proxy.next_where(release_of(&holder), no_script);
        let release = start(holder.release());
        // Its request precedes the repeated release, so Redis rejects it.
        let keys = others.into_iter().chain([ORDER]);
        let without_wait = start(locks.lock_all(keys, LONG).acquire(OnDrop::Release));
        let (without_wait, next, _) = tokio::join!(biased; without_wait, next, release);
        assert_clean_end(&server, &locks, [next, without_wait]).await;
    }
}

/// Guarantees 3 and 4. The former owner of the slot replies with `MOVED`.
#[tokio::test]
async fn redirected_release_rejects_no_local_caller() {
    let cluster = ClusterSet::start_small().await;
    let slot = slot_of(PRODUCT);
    for (name, mode) in MODES {
        println!("{name}");
        let locks = builder().connect(&cluster.url()).await.unwrap();
        let holder = hold(cart(&locks)).await;
        let from = cluster.owner_of_slot(slot).await;
        let to = cluster
            .running()
            .find(|node| node.port() != from.port())
            .unwrap();
        cluster.move_slots(slot..=slot, from, to).await;
        let next = start(mode(next_cart(&locks)).acquire(OnDrop::Release));
        let release = start(holder.release());
        let without_wait = start(mode(locks.lock(ORDER, LONG)).acquire(OnDrop::Release));
        let (without_wait, next, outcome) = tokio::join!(biased; without_wait, next, release);
        assert_eq!(outcome, ReleaseOutcome::Released);
        assert_clean_end(to, &locks, [next, without_wait]).await;
    }
}

/// Guarantee 3.
#[tokio::test]
async fn shutdown_waits_for_the_release() {
    let server = start_server().await;
    for is_cancelled in [false, true] {
        let (proxy, locks) = connect(&server).await;
        let holder = hold(cart(&locks)).await;
        let next = start(next_cart(&locks).acquire(OnDrop::Release));
        let is_release = release_of(&holder);
        proxy.every_where(is_release.clone(), Fault::HoldRequest);
        let release = tokio::spawn(start(holder.release()));
        drop(next);
        proxy.wait_for_where(is_release).await;
        if is_cancelled {
            release.abort();
        }
        locks
            .shutdown(Duration::from_millis(100))
            .await
            .unwrap_err();
        proxy.pass();
        locks.shutdown(PATIENCE).await.unwrap();
        assert_eq!(server.keys("lock:*").await, [] as [std::string::String; 0]);
    }
}

/// Asserts that the next caller sends only after the holder has read the reply to its release.
async fn assert_request_follows_reply(proxy: &Proxy, locks: &LockManager, holder: LockGuard) {
    let mut next = start(next_cart(locks).acquire(OnDrop::Release));
    let release = start(holder.release());
    let early = timeout(Duration::from_millis(300), &mut next).await;
    assert!(early.is_err() && !proxy.commands().iter().any(is_for_next_order));
    assert_eq!(release.await, ReleaseOutcome::Released);
    tokio::spawn(next);
    proxy.wait_for_where(is_for_next_order).await;
}

#[tokio::test]
async fn next_request_follows_the_reply_if_the_keys_are_retained() {
    let server = start_server().await;
    let (proxy, locks) = connect(&server).await;
    let holder = hold(cart(&locks).hold_at_least(LONG)).await;
    assert_request_follows_reply(&proxy, &locks, holder).await;
}

/// The next request must name the holder's token as abandoned, because a delayed copy of the
/// holder's request can set the keys again (guarantee 4).
#[tokio::test]
async fn next_request_follows_the_reply_if_a_request_is_in_doubt() {
    let server = start_server().await;
    let (proxy, locks) = connect(&server).await;
    proxy.next_where(Command::is_about_a_lock, Fault::CutRequest);
    let holder = hold(cart(&locks)).await;
    assert_request_follows_reply(&proxy, &locks, holder).await;
}

#[tokio::test]
async fn next_request_follows_the_reply_with_replica_acknowledgement() {
    let server = start_server().await;
    let proxy = Proxy::start(server.port());
    proxy.every("WAIT", Fault::Reply(b":1\r\n".to_vec()));
    let locks = builder().replicas(1).connect(&proxy.url()).await.unwrap();
    let holder = hold(cart(&locks)).await;
    assert_request_follows_reply(&proxy, &locks, holder).await;
}

#[tokio::test]
async fn next_request_follows_the_reply_on_a_quorum() {
    let quorum = QuorumSet::start(3).await;
    let proxies = quorum.proxies();
    let locks = builder().connect(&url_through(&proxies)).await.unwrap();
    let holder = hold(cart(&locks)).await;
    assert_request_follows_reply(&proxies[0], &locks, holder).await;
}

/// Guarantee 5: the release of another key cannot free the one that blocks the call.
#[tokio::test]
async fn pending_release_of_another_key_does_not_prolong_the_wait() {
    let server = start_server().await;
    let (proxy, locks) = connect(&server).await;
    let blocker = format!("lock:{ORDER}");
    server.set_px(&blocker, "another process", 300_000).await;
    // Another runtime has its own connection, so its release does not delay the cart's requests.
    let holder = next_cart(&locks).acquire(OnDrop::Release);
    let runtime = || tokio::runtime::Runtime::new().unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            runtime().block_on(async {
                let holder = holder.await.unwrap();
                proxy.every_where(release_of(&holder), Fault::HoldRequest);
            });
        });
    });

    let call = cart(&locks).wait(Duration::from_millis(50));
    let result = timeout(PATIENCE, call.acquire(OnDrop::Release)).await;
    assert!(result.expect("the call ends").unwrap_err().is_busy());
    assert!(server.exists(&format!("lock:{PRODUCT}")).await);
    proxy.clear_faults();
    proxy.pass();
    server.del(&blocker).await;
    assert_clean_end(&server, &locks, []).await;
}
