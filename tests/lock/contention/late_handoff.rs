//! A hand-off whose caller or releaser is polled late. Its lease is extended before the body starts
//! (guarantee 12).

use std::pin::pin;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, StreamExt as _, stream};
use lock_runtime::{LockError, LockGuard, LockManager, LockRequest, OnDrop, ReleaseOutcome};
use tests::locks::freeze_clock;
use tests::locks::hold;
use tests::managers::patient;
use tests::poll::poll_once;
use tests::proxy::{Command, Fault, Flow, Proxy};
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};
use tokio::time::{Instant, advance};

const KEY: &str = "lock:order:1";
const TTL: Duration = Duration::from_secs(30);
/// Less than a response timeout, after which the waiter would not wait for a releaser any more.
const LATE: Duration = Duration::from_secs(20);
const NINE_TENTHS: Duration = Duration::from_secs(27);

type Waiter = BoxFuture<'static, Result<LockGuard, LockError>>;

struct Scene {
    server: RedisServer,
    proxy: Proxy,
    locks: LockManager,
    is_fenced: bool,
}

impl Scene {
    async fn start(is_fenced: bool) -> Self {
        let server = RedisServer::start().await;
        server.load_scripts().await;
        let proxy = Proxy::start(server.port());
        let builder = patient().response_timeout(4 * TTL);
        let locks = builder.connect(&proxy.url()).await.unwrap();
        Self {
            server,
            proxy,
            locks,
            is_fenced,
        }
    }

    fn lock(&self, ttl: Duration) -> LockRequest {
        let lock = self.locks.lock("order:1", ttl).wait(4 * TTL);
        if self.is_fenced { lock.fenced() } else { lock }
    }

    /// Returns a holder, and a caller that waits behind it.
    async fn holder_and_waiter(&self) -> (LockGuard, Waiter) {
        let holder = hold(self.lock(4 * TTL)).await;
        let mut waiter = self.lock(TTL).acquire(OnDrop::Release).boxed();
        assert!(poll_once(waiter.as_mut()).is_pending());
        (holder, waiter)
    }

    /// Lets time pass for the process and for the key.
    async fn pass_time(&self) {
        advance(LATE).await;
        let left = TTL.saturating_sub(LATE).as_millis().to_string();
        self.server.call::<()>(&["PEXPIRE", KEY, &left]).await;
    }

    /// Returns a caller that was handed the lock [`LATE`] ago, and its token.
    async fn late_waiter(&self) -> (Waiter, String) {
        let (holder, waiter) = self.holder_and_waiter().await;
        assert_eq!(holder.release().await, ReleaseOutcome::Released);
        self.pass_time().await;
        self.proxy.take_commands();
        (waiter, self.server.get(KEY).await.unwrap())
    }

    fn cart(&self) -> LockRequest {
        let cart = self.locks.lock_all(["order:1", "stock:1"], TTL);
        cart.wait(4 * TTL)
    }

    /// Returns a cart that was granted its keys [`LATE`] ago. A multi-key release carries no request,
    /// so the cart has sent its own before the release had its reply.
    async fn late_cart(&self) -> Waiter {
        let holder = hold(self.cart()).await;
        let mut waiter = self.cart().acquire(OnDrop::Release).boxed();
        assert!(poll_once(waiter.as_mut()).is_pending());
        let mut release = pin!(holder.release());
        assert!(poll_once(release.as_mut()).is_pending());
        assert!(poll_once(waiter.as_mut()).is_pending());
        release.await;
        let is_granted = async || self.server.exists(KEY).await;
        eventually("Redis grants the next cart", PATIENCE, is_granted).await;
        self.pass_time().await;
        waiter
    }

    async fn assert_whole(&self, guard: &LockGuard) {
        assert!(guard.remaining() > NINE_TENTHS, "{:?}", guard.remaining());
        assert_eq!(self.server.get(KEY).await.unwrap(), guard.token());
        assert!(self.server.pttl(KEY).await > 10_000);
    }

    fn requests(&self) -> usize {
        let uses_the_key = |command: &&Command| command.words().contains(&KEY.to_owned());
        self.proxy.commands().iter().filter(uses_the_key).count()
    }
}

/// The consumer of the stream takes a while for each result.
#[tokio::test]
async fn body_in_a_stream_with_a_slow_consumer_has_its_lease() {
    let _frozen = freeze_clock();
    for is_fenced in [false, true] {
        let scene = Scene::start(is_fenced).await;
        let call = |_| {
            scene
                .lock(TTL)
                .run_with_lease(async |lease| lease.remaining())
        };
        let mut calls = stream::iter(0..2).map(call).buffer_unordered(2);
        calls.next().await.unwrap().unwrap();
        scene.pass_time().await;
        let remaining = calls.next().await.unwrap().unwrap();
        assert!(remaining > NINE_TENTHS, "{remaining:?}");
    }
}

#[tokio::test]
async fn cart_in_a_stream_with_a_slow_consumer_has_its_lease() {
    let _frozen = freeze_clock();
    let scene = Scene::start(false).await;
    let waiter = scene.late_cart().await;
    scene.assert_whole(&waiter.await.unwrap()).await;
}

#[tokio::test]
async fn cart_whose_late_grant_has_vanished_requests_it_again() {
    let _frozen = freeze_clock();
    let scene = Scene::start(false).await;
    let waiter = scene.late_cart().await;
    scene.server.del(KEY).await;
    scene.assert_whole(&waiter.await.unwrap()).await;
}

/// Guarantee 13: a slow server gets no more commands than from a hand-written lock.
#[tokio::test]
async fn uncontended_cart_on_a_slow_server_sends_two_commands() {
    let _frozen = freeze_clock();
    for wait in [Duration::ZERO, TTL] {
        let scene = Scene::start(false).await;
        scene.proxy.replies(Flow::Hold);
        let call = tokio::spawn(scene.cart().wait(wait).acquire(OnDrop::Release));
        scene.proxy.wait_for_where(|it| it.is_script_on(KEY)).await;
        advance(TTL / 5).await;
        scene.proxy.pass();
        call.await.unwrap().unwrap().release().await;
        assert_eq!(scene.requests(), 2, "{wait:?}");
    }
}

#[tokio::test]
async fn late_caller_extends_its_grant_with_one_command() {
    let _frozen = freeze_clock();
    for is_fenced in [false, true] {
        let scene = Scene::start(is_fenced).await;
        let (waiter, token) = scene.late_waiter().await;
        let guard = waiter.await.unwrap();
        scene.assert_whole(&guard).await;
        assert_eq!((guard.token(), scene.requests()), (&*token, 1));
        assert_eq!(guard.fence().is_some(), is_fenced);
    }
}

#[tokio::test]
async fn grant_is_extended_if_the_releaser_is_polled_late() {
    let _frozen = freeze_clock();
    for is_fenced in [false, true] {
        let scene = Scene::start(is_fenced).await;
        let (holder, waiter) = scene.holder_and_waiter().await;
        let token = holder.token().to_owned();
        let mut release = pin!(holder.release());
        let is_handoff = |it: &Command| it.is_script_on(KEY) && it.args.len() > 5;
        scene.proxy.next_where(is_handoff, Fault::HoldReply);
        let is_handed_off = async || scene.server.get(KEY).await.unwrap() != token;
        tokio::select! {
            _ = &mut release => panic!("the reply was not held"),
            () = eventually("Redis executes the hand-off", PATIENCE, is_handed_off) => {}
        }
        scene.proxy.pass();
        scene.pass_time().await;
        assert_eq!(release.await, ReleaseOutcome::Released);
        scene.assert_whole(&waiter.await.unwrap()).await;
    }
}

#[tokio::test]
async fn prompt_handoff_is_not_extended() {
    let _frozen = freeze_clock();
    let scene = Scene::start(false).await;
    let (holder, waiter) = scene.holder_and_waiter().await;
    holder.release().await;
    scene.proxy.take_commands();
    advance(TTL / 11).await;
    let _guard = waiter.await.unwrap();
    assert_eq!(scene.requests(), 0);
}

/// An extension would take as long as the hand-off, and so gain nothing.
#[tokio::test]
async fn prompt_handoff_from_a_distant_server_is_not_extended() {
    const ROUND_TRIP: Duration = Duration::from_secs(1);
    let server = RedisServer::start().await;
    server.load_scripts().await;
    let proxy = Proxy::start(server.port());
    proxy.replies(Flow::Delay(ROUND_TRIP));
    let locks = patient().connect(&proxy.url()).await.unwrap();
    let scene = Scene {
        server,
        proxy,
        locks,
        is_fenced: false,
    };
    let holder = hold(scene.lock(TTL)).await;
    let mut waiter = pin!(scene.lock(9 * ROUND_TRIP).acquire(OnDrop::Release));
    assert!(poll_once(waiter.as_mut()).is_pending());
    scene.proxy.take_commands();
    let began = Instant::now();
    holder.release().await;
    let is_prompt = began.elapsed() < ROUND_TRIP * 3 / 2;
    let _guard = waiter.await.unwrap();
    assert!(scene.requests() == 1 || !is_prompt, "{}", scene.requests());
}

/// The grant is still valid, so an outage must not turn it into an error.
#[tokio::test]
async fn body_starts_with_the_rest_of_its_grant_if_the_extension_fails() {
    let _frozen = freeze_clock();
    let timed_out = b"-ERR upstream timed out\r\n".to_vec();
    for fault in [
        Fault::Reply(timed_out.clone()),
        Fault::ReplaceReply(timed_out),
    ] {
        let scene = Scene::start(false).await;
        let (waiter, token) = scene.late_waiter().await;
        scene.proxy.next("EVALSHA", fault);
        let guard = waiter.await.unwrap();
        assert_eq!((guard.token(), scene.requests()), (&*token, 1));
        assert!(guard.remaining() + LATE < TTL, "{:?}", guard.remaining());
        assert_eq!(guard.release().await, ReleaseOutcome::Released);
    }
}

#[tokio::test]
async fn extension_that_loses_its_reply_is_sent_again() {
    let _frozen = freeze_clock();
    let scene = Scene::start(false).await;
    let (waiter, _) = scene.late_waiter().await;
    scene.proxy.next("EVALSHA", Fault::CutReply);
    scene.assert_whole(&waiter.await.unwrap()).await;
}

/// Guarantee 1.
#[tokio::test]
async fn caller_whose_key_is_lost_requests_it_again() {
    let _frozen = freeze_clock();
    let scene = Scene::start(false).await;
    let (waiter, token) = scene.late_waiter().await;
    scene.server.del(KEY).await;
    let guard = waiter.await.unwrap();
    assert_ne!(guard.token(), token);
    scene.assert_whole(&guard).await;
}

/// Guarantee 3.
#[tokio::test]
async fn caller_that_is_cancelled_during_the_extension_leaves_no_key() {
    let _frozen = freeze_clock();
    let scene = Scene::start(false).await;
    let (waiter, _) = scene.late_waiter().await;
    scene.proxy.next("EVALSHA", Fault::HoldReply);
    let is_extended = async || scene.server.pttl(KEY).await > 10_000;
    tokio::select! {
        guard = waiter => panic!("the body started before the reply: {guard:?}"),
        () = eventually("Redis executes the extension", PATIENCE, is_extended) => {}
    }
    scene.proxy.pass();
    scene.locks.shutdown(PATIENCE).await.unwrap();
    assert!(!scene.server.exists(KEY).await);
}
