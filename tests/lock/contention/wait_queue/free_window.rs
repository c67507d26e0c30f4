//! How a busy lock is left free for clients that do not queue: in the gap of a hand-off without a
//! reservation, or else in a timed window (guarantee 10).

use futures_util::future::join_all;
use lock_runtime::{LockRequest, OnDrop};
use tests::cluster::ClusterSet;
use tests::locks::hold;
use tests::stopwatch::Stopwatch;

use super::*;

const MS: Duration = Duration::from_millis(1);
const FREE_WINDOW: Duration = Duration::from_millis(4);
/// A holder that came through the queue and holds the lock for this long begins a timed window.
const LONG_BODY: Duration = Duration::from_millis(180);

/// The processes of a test, on a single server or on a Cluster.
struct Scene<'a> {
    node: &'a RedisServer,
    starter: LockManager,
    holder: LockManager,
    first: LockManager,
    /// The connections of `first`.
    proxies: Vec<&'a Proxy>,
    other: LockManager,
}

/// Runs a test on a single server and on a Cluster.
async fn on_each_topology(test: impl AsyncFn(Scene<'_>)) {
    let connect = async |url: String| patient().connect(&url).await.unwrap();
    let server = RedisServer::start().await;
    let proxy = Proxy::start(server.port());
    test(Scene {
        node: &server,
        starter: connect(server.url()).await,
        holder: connect(server.url()).await,
        first: connect(proxy.url()).await,
        proxies: vec![&proxy],
        other: connect(server.url()).await,
    })
    .await;

    let cluster = ClusterSet::start_small().await;
    let proxies = cluster.proxies();
    let behind_proxies = patient().address_map(proxies.address_map());
    test(Scene {
        node: cluster.owner_of(KEY).await,
        starter: connect(cluster.url()).await,
        holder: connect(cluster.url()).await,
        first: behind_proxies.connect(&proxies.url()).await.unwrap(),
        proxies: proxies.all().collect(),
        other: connect(cluster.url()).await,
    })
    .await;
}

fn request(locks: &LockManager) -> LockRequest {
    locks.lock("order:1", TTL)
}

impl Scene<'_> {
    /// Spawns a waiter, and returns when it has joined the queue.
    async fn waiter(&self, request: LockRequest) -> Waiter {
        let length = async || self.node.call::<i64>(&["LLEN", QUEUE]).await;
        let before = length().await;
        let waiter = tokio::spawn(request.wait(TTL).acquire(OnDrop::Release));
        eventually("the caller is queued", PATIENCE, async || {
            length().await > before
        })
        .await;
        waiter
    }

    /// Passes the lock from `starter` to `holder` in a timed window, with `first` and then the requests
    /// of `behind` waiting for it. Returns when `holder` has released it, and the requests of `first`
    /// do not reach Redis.
    ///
    /// On a busy machine that release may begin another window, which reserves nothing either.
    async fn open_gap(&self, behind: Vec<LockRequest>) -> (Waiter, Vec<Waiter>) {
        let held = hold(request(&self.other)).await;
        let starter = self.waiter(request(&self.starter)).await;
        receive_notifications(&self.other).await;
        release(held).await;
        let held = starter.await.unwrap().unwrap();
        let holder = self.waiter(request(&self.holder)).await;
        let first = self.waiter(request(&self.first)).await;
        let mut others = Vec::new();
        for request in behind {
            others.push(self.waiter(request).await);
        }
        self.pause_first();
        tokio::time::sleep(LONG_BODY).await;
        release(held).await;
        release(holder.await.unwrap().unwrap()).await;
        (first, others)
    }

    fn pause_first(&self) {
        for proxy in &self.proxies {
            proxy.requests(Flow::Hold);
        }
    }

    fn resume_first(&self) {
        self.proxies.iter().for_each(|proxy| proxy.pass());
    }
}

/// Makes a round trip to the lock's node, whose reply follows all earlier notifications.
async fn receive_notifications(locks: &LockManager) {
    locks.inspect(&format!("{{{KEY}}}")).await.unwrap();
}

/// The waiter also keeps its position while the winner holds the lock.
#[tokio::test]
async fn caller_that_wins_the_gap_reserves_the_lock_for_the_first_waiter() {
    on_each_topology(async |scene| {
        let (first, _) = scene.open_gap(Vec::new()).await;
        let winner = request(&scene.other)
            .acquire(OnDrop::Release)
            .await
            .expect("nothing is reserved");
        let monitor = Monitor::attach(scene.node);
        scene.resume_first();
        monitor
            .wait_for(|command| command.is("PUBLISH") && command.args[2].contains(winner.token()))
            .await;
        let later = scene.waiter(request(&scene.holder)).await;
        receive_notifications(&scene.other).await;
        scene.pause_first();
        release(winner).await;
        let reservation = scene.node.get(KEY).await.expect("the lock is reserved");
        scene.resume_first();
        let guard = first.await.unwrap().unwrap();
        assert_eq!(
            reservation,
            format!("{} reserved exclusive 1", guard.token())
        );
        release(guard).await;
        release(later.await.unwrap().unwrap()).await;
    })
    .await;
}

/// Otherwise other clients could win every gap, and a waiter with a short `wait` would often fail.
#[tokio::test]
async fn waiter_that_follows_another_client_reserves_the_lock_for_the_next() {
    // On a busy machine, a timed window can be due, and would hide an open hand-off in one round.
    for _ in 0..8 {
        let two = Processes::<2>::patient().await;
        two.server.set_px(KEY, "another client", 60_000).await;
        let first = two.waiter(0).await;
        let second = two.waiter(1).await;
        two.server.del(KEY).await;
        let guard = first.await.unwrap().unwrap();
        let monitor = Monitor::attach(&two.server);
        release(guard).await;
        let sent = monitor.settled().await;
        let is_open =
            |command: &Executed| command.is("PUBLISH") && command.args[2].starts_with("next 0");
        assert!(!sent.iter().any(is_open), "{sent:?}");
        release(second.await.unwrap().unwrap()).await;
    }
}

/// The waiter's entry expires 2 s after its last request, and no reservation outlasts it.
#[tokio::test]
async fn paused_first_waiter_delays_the_next_by_about_two_seconds() {
    on_each_topology(async |scene| {
        let (first, behind) = scene.open_gap(vec![request(&scene.other)]).await;
        let released = Stopwatch::start(scene.node).await;
        for waiter in behind {
            let guard = waiter.await.unwrap().unwrap();
            assert!(released.elapsed() < MS * 2_500, "{:?}", released.elapsed());
            release(guard).await;
        }
        scene.resume_first();
        release(first.await.unwrap().unwrap()).await;
    })
    .await;
}

#[tokio::test]
async fn readers_do_not_overtake_a_writer_in_the_gap() {
    on_each_topology(async |scene| {
        let reader = |locks| request(locks).shared();
        let (writer, behind) = scene.open_gap(vec![reader(&scene.other)]).await;
        let error = reader(&scene.holder)
            .acquire(OnDrop::Release)
            .await
            .unwrap_err();
        assert!(error.to_string().contains("earlier waiter"), "{error}");
        scene.resume_first();
        let writing = writer.await.unwrap().unwrap();
        assert!(!behind.iter().any(JoinHandle::is_finished));
        release(writing).await;
        for reader in behind {
            release(reader.await.unwrap().unwrap()).await;
        }
    })
    .await;
}

/// The crowd tries again as soon as it is rejected, so it wins nearly every gap. Each body lasts until the
/// waiters are queued, so the counts do not depend on the speed of the machine.
#[tokio::test]
async fn crowd_without_wait_does_not_starve_waiters() {
    const BODIES: usize = 120;
    let _alone = tests::process::one_at_a_time().await;
    let six = Processes::<6>::patient().await;
    let bodies = Cell::new(0);
    let is_over = || bodies.get() >= BODIES;
    let repeat = async |process: usize| {
        let waits = process < 2;
        let mut own = 0;
        while !is_over() {
            let request = request(&six.locks[process]).wait(TTL * u32::from(waits));
            let guard = match request.acquire(OnDrop::Release).await {
                Err(error) if error.is_busy() => continue,
                result => result.unwrap(),
            };
            own += 1;
            bodies.update(|bodies| bodies + 1);
            eventually("the waiters are queued", PATIENCE, async || {
                let queued: u8 = six.server.call(&["LLEN", QUEUE]).await;
                is_over() || queued + u8::from(waits) >= 2
            })
            .await;
            tokio::time::sleep(MS * 5).await;
            receive_notifications(&six.locks[process]).await;
            release(guard).await;
        }
        (waits, own)
    };
    let shares = join_all((0..6).map(repeat)).await;
    let mut of_waiters = shares.iter().filter(|(waits, _)| *waits);
    // The crowd gets at most every other body, which leaves a quarter for each waiter.
    assert!(of_waiters.all(|(_, own)| *own >= BODIES / 8), "{shares:?}");
}

/// Returns for how long the lock stays free after a release on another runtime, which begins a
/// timed window and queues the next caller of its process. The time is that of a slow clock, so
/// round trips hardly count.
async fn window_after_release_on_another_runtime(has_rival: bool) -> Duration {
    let two = Processes::<2>::patient().await;
    let [ours, others] = &two.locks[..] else {
        unreachable!()
    };
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap();
    let held = hold(request(others)).await;
    let holder = runtime.spawn(request(ours).wait(TTL).acquire(OnDrop::Release));
    two.queued(1).await;
    two.receive_notifications(1).await;
    release(held).await;
    let held = holder.await.unwrap().unwrap();

    let mut waiters = vec![spawn_waiter(ours)];
    if has_rival {
        waiters.insert(0, two.waiter(1).await);
    }
    tokio::time::sleep(LONG_BODY).await;
    let _clock = SlowClock::start();
    let began = tokio::time::Instant::now();
    let released = runtime.spawn(release(held));
    let mut window = None;
    for waiter in waiters {
        let guard = waiter.await.unwrap().unwrap();
        window.get_or_insert(began.elapsed());
        release(guard).await;
    }
    released.await.unwrap();
    runtime.shutdown_background();
    window.unwrap()
}

/// A process has several runtimes under actix-web. A waiter's periodic retry can end a window early,
/// so the test checks the median.
#[tokio::test]
async fn timed_window_is_not_cut_short_by_a_waiter_on_another_runtime() {
    for has_rival in [false, true] {
        let mut windows = Vec::new();
        for _ in 0..3 {
            windows.push(window_after_release_on_another_runtime(has_rival).await);
        }
        windows.sort_unstable();
        assert!(windows[1] >= FREE_WINDOW, "{has_rival}: {windows:?}");
    }
}
