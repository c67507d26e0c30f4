//! The first callers that need `CLIENT TRACKING` on a connection whose replies are slow, but within
//! the response timeout (guarantees 4 and 9).

mod link;
mod tracking_request;

use std::time::Duration;

use lock_runtime::{LockError, LockErrorKind, LockManager, LockRequest, OnDrop, redis_lock};
use tests::locks::hold;
use tests::server::RedisServer;
use tokio::time::{sleep, timeout};

use self::link::Link;

const MS: Duration = Duration::from_millis(1);
const TTL: Duration = Duration::from_mins(2);
const KEY: &str = "lock:order:1";

#[derive(Debug, Clone, Copy)]
enum Mode {
    Exclusive,
    Shared,
}

/// When the link became slow.
#[derive(Debug, Clone, Copy)]
enum Since {
    BeforeConnecting,
    AfterConnecting,
}

struct Scene {
    locks: LockManager,
    link: Link,
    server: RedisServer,
    mode: Mode,
}

impl Scene {
    /// Runs `test` with a new server and the default response timeout, in each mode and for each
    /// [`Since`].
    fn play(round_trip: Duration, test: impl AsyncFn(&Self) + Copy) {
        for mode in [Mode::Exclusive, Mode::Shared] {
            for since in [Since::BeforeConnecting, Since::AfterConnecting] {
                println!("{mode:?}, {since:?}");
                let mut runtime = tokio::runtime::Builder::new_current_thread();
                let runtime = runtime.enable_all().build().unwrap();
                runtime.block_on(async { test(&Self::start(round_trip, mode, since).await).await });
            }
        }
    }

    async fn start(round_trip: Duration, mode: Mode, since: Since) -> Self {
        let server = RedisServer::start().await;
        server.load_scripts().await;
        let link = Link::start(&server).await;
        if matches!(since, Since::BeforeConnecting) {
            link.set_round_trip(round_trip);
        }
        let builder = LockManager::builder().connect_timeout(TTL);
        let locks = builder.connect(&link.url).await.unwrap();
        link.set_round_trip(round_trip);
        Self {
            locks,
            link,
            server,
            mode,
        }
    }

    fn lock(&self) -> LockRequest {
        let request = self.locks.lock("order:1", TTL);
        match self.mode {
            Mode::Exclusive => request,
            Mode::Shared => request.shared(),
        }
    }

    /// Sends a command past the link. It blocks the runtime, so that no simulated time passes.
    fn call(&self, name: &str, arguments: &[&str]) {
        let mut connection = self.server.client().get_connection().unwrap();
        let result = redis::cmd(name).arg(arguments).exec(&mut connection);
        result.unwrap();
    }

    /// Asserts that a waiter acquires a key that another client holds for `held`.
    async fn assert_served(&self, wait: Duration, held: Duration) {
        self.call("SET", &[KEY, "another holder"]);
        let (guard, ()) = tokio::join!(self.lock().wait(wait).acquire(OnDrop::Release), async {
            sleep(held).await;
            self.call("DEL", &[KEY]);
        });
        self.link.set_round_trip(Duration::ZERO);
        guard.unwrap().release().await;
    }
}

#[test]
fn first_waiter_with_a_short_wait_is_served() {
    for (round_trip, wait, held) in [(200, 500, 350), (140, 350, 250)] {
        Scene::play(MS * round_trip, async |scene| {
            // As on a new server, the waiter has to upload its scripts too.
            scene.call("SCRIPT", &["FLUSH"]);
            scene.assert_served(MS * wait, MS * held).await;
        });
    }
}

#[test]
fn lone_waiter_is_served_if_replies_take_most_of_the_timeout() {
    Scene::play(MS * 400, async |scene| {
        scene.assert_served(MS * 5_000, MS * 1_500).await;
    });
}

#[test]
fn lost_notices_a_deleted_key_if_replies_take_most_of_the_timeout() {
    Scene::play(MS * 400, async |scene| {
        let guard = hold(scene.lock()).await;
        let (noticed, ()) = tokio::join!(timeout(MS * 2_600, guard.lost()), async {
            sleep(MS * 1_000).await;
            assert!(!guard.is_lost());
            scene.call("DEL", &[KEY]);
        });
        noticed.expect("the loss is noticed within four round trips");
        scene.link.set_round_trip(Duration::ZERO);
        guard.release().await;
    });
}

#[test]
fn deleted_key_cancels_the_body_if_replies_take_most_of_the_timeout() {
    #[redis_lock(key = "order:1", ttl = TTL, on_lost = cancel, manager = locks)]
    async fn write(locks: &LockManager, body: impl Future) -> Result<(), LockError> {
        body.await;
        Ok(())
    }

    #[redis_lock(key = "order:1", ttl = TTL, on_lost = cancel, manager = locks, shared)]
    async fn read(locks: &LockManager, body: impl Future) -> Result<(), LockError> {
        body.await;
        Ok(())
    }

    Scene::play(MS * 400, async |scene| {
        let body = async {
            sleep(MS * 2_000).await;
            scene.call("DEL", &[KEY]);
            sleep(MS * 400 * 4).await;
        };
        let result = match scene.mode {
            Mode::Exclusive => write(&scene.locks, body).await,
            Mode::Shared => read(&scene.locks, body).await,
        };
        assert_eq!(result.unwrap_err().kind(), LockErrorKind::Lost);
    });
}

/// Guarantee 5: once tracking is enabled, a request that is repeated gets no further time.
#[test]
fn last_attempt_of_a_later_waiter_ends_within_one_timeout() {
    Scene::play(Duration::ZERO, async |scene| {
        scene.assert_served(TTL, MS * 100).await;

        scene.link.set_round_trip(MS * 400);
        scene.call("SET", &[KEY, "another holder"]);
        let wait = MS * 1_200;
        let waiter = timeout(
            wait + MS * 600,
            scene.lock().wait(wait).acquire(OnDrop::Release),
        );
        let (result, ()) = tokio::join!(waiter, async {
            sleep(wait).await;
            scene.call("SCRIPT", &["FLUSH"]);
        });
        let error = result.expect("the call ends in time").unwrap_err();
        assert!(error.is_unavailable(), "{error}");
    });
}
