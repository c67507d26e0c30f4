//! Sentinel: the manager abandons a primary at the first sign that it has been replaced.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use lock_runtime::{
    Key, LockErrorKind, LockManager, LockManagerBuilder, OnDrop, ReleaseOutcome, ServerRole,
    StoreErrorKind, TopologyKind,
};
use redis::aio::MultiplexedConnection;
use tests::history::History;
use tests::locks::hold;
use tests::monitor::Monitor;
use tests::proxy::{Fault, Proxy};
use tests::sentinels::{ScriptedSentinel, SentinelSet, url_of_scripted};
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};
use tokio::task::JoinHandle;

const TTL: Duration = Duration::from_secs(30);

fn builder() -> LockManagerBuilder {
    LockManager::builder().connect_timeout(PATIENCE)
}

/// Worker tasks, spread over several managers, that repeatedly lock a few keys until `finish` is
/// called.
struct Workers {
    history: History,
    granted: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
    tasks: Vec<JoinHandle<()>>,
}

impl Workers {
    async fn start(
        set: &SentinelSet,
        managers: usize,
        builder: impl Fn() -> LockManagerBuilder,
    ) -> Self {
        let mut workers = Self {
            history: History::new(),
            granted: Arc::default(),
            stop: Arc::default(),
            tasks: Vec::new(),
        };
        for _ in 0..managers {
            let locks = builder().connect(&set.url()).await.unwrap();
            for n in 0..4_usize {
                let locks = locks.clone();
                let history = workers.history.clone();
                let granted = Arc::clone(&workers.granted);
                let stop = Arc::clone(&workers.stop);
                workers.tasks.push(tokio::spawn(async move {
                    let mut n = n;
                    while !stop.load(Ordering::Relaxed) {
                        n += 1;
                        let key = format!("k:{}", n % 3);
                        let wait = Duration::from_millis(300);
                        let attempt = locks
                            .lock(Key::verbatim(key), Duration::from_secs(2))
                            .wait(wait)
                            .acquire(OnDrop::Release);
                        let attempt = tokio::time::timeout(PATIENCE, attempt)
                            .await
                            .expect("the call returns in time");
                        let Ok(guard) = attempt else { continue };
                        let until = Instant::now() + guard.remaining();
                        let section = history.enter(guard.key(), until, guard.token(), None);
                        tokio::time::sleep(Duration::from_millis(3)).await;
                        drop(section);
                        guard.release().await;
                        granted.fetch_add(1, Ordering::Relaxed);
                    }
                    locks.shutdown(PATIENCE).await.ok();
                }));
            }
        }
        workers
    }

    async fn wait_for_grants(&self, more: u64) {
        let before = self.granted.load(Ordering::Relaxed);
        eventually("locks are granted", PATIENCE * 3, async || {
            self.granted.load(Ordering::Relaxed) >= before + more
        })
        .await;
    }

    async fn finish(self) -> History {
        self.stop.store(true, Ordering::Relaxed);
        for task in self.tasks {
            task.await.unwrap();
        }
        self.history
    }
}

/// The manager finds the primary through its Sentinels. `connect` rejects a plain URL of a Sentinel
/// or a replica, an unknown primary name, and a Sentinel URL that lists a data server (guarantee 4,
/// guarantee 11).
#[tokio::test]
async fn primary_is_discovered_through_sentinels() {
    let set = SentinelSet::start().await;
    set.tolerate_stalls().await;
    let locks = connect_patient(&set).await;
    let guard = hold(locks.lock("order:1", TTL)).await;
    assert_eq!(
        set.servers()[0].get(guard.key()).await.as_deref(),
        Some(guard.token())
    );
    let topology = locks.topology();
    assert_eq!(topology.kind, TopologyKind::Sentinel);
    let primary = topology
        .servers
        .iter()
        .find(|server| server.role == ServerRole::Primary)
        .unwrap();
    assert_eq!(
        primary.address,
        format!("127.0.0.1:{}", set.servers()[0].port())
    );
    assert!(primary.is_connected);
    assert_eq!(
        topology
            .servers
            .iter()
            .filter(|server| server.role == ServerRole::Sentinel)
            .count(),
        3
    );
    assert_eq!(guard.release().await, ReleaseOutcome::Released);

    let sentinel = &set.sentinels()[0];
    let error = builder().connect(&sentinel.url()).await.unwrap_err();
    assert!(
        error.to_string().contains("write redis+sentinel://"),
        "{error}"
    );
    let error = builder()
        .connect(&set.servers()[1].url())
        .await
        .unwrap_err();
    assert!(error.to_string().contains("replica"), "{error}");
    let url = format!("redis+sentinel://127.0.0.1:{}/other", sentinel.port());
    let error = builder()
        .response_timeout(PATIENCE / 4)
        .connect(&url)
        .await
        .unwrap_err();
    assert!(
        error
            .to_string()
            .contains("no primary is known for \"other\""),
        "{error}"
    );
    let url = format!(
        "redis+sentinel://127.0.0.1:{}/locks",
        set.servers()[0].port()
    );
    let error = builder()
        .response_timeout(PATIENCE / 4)
        .connect(&url)
        .await
        .unwrap_err();
    assert!(error.to_string().contains("data server"), "{error}");
}

/// Negative control: returns `true` if both the old and the new primary grant the same key.
async fn granted_to_both(
    to_old: &mut MultiplexedConnection,
    to_new: &mut MultiplexedConnection,
    n: u32,
) -> bool {
    let mut each = Vec::new();
    for connection in [to_old, to_new] {
        let mut set = redis::cmd("SET");
        set.arg(format!("control:{n}"))
            .arg("token")
            .arg("NX")
            .arg("PX")
            .arg(5_000);
        each.push(
            set.query_async::<Option<String>>(connection)
                .await
                .is_ok_and(|granted| granted.is_some()),
        );
    }
    each.iter().all(|granted| *granted)
}

/// After a graceful failover, the old primary keeps granting locks for several seconds, as the
/// negative control shows. At the first failover event from any Sentinel, the manager closes its
/// connections to the old primary on every tokio runtime (guarantee 1, guarantee 11).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn manager_stops_using_the_old_primary_at_the_first_failover_event() {
    let set = SentinelSet::start().await;
    set.tolerate_stalls().await;
    // Require both replicas to acknowledge each grant. A lock that reached only one replica is lost
    // if the other replica is promoted.
    let workers = Workers::start(&set, 3, || builder().replicas(2)).await;
    workers.wait_for_grants(50).await;
    let old = &set.servers()[0];
    let mut to_old = old.connection().await;
    let monitor = Monitor::attach(old);
    set.fail_over().await;
    let (new, promoted) = set.promoted(old).await;
    let mut to_new = new.connection().await;
    let mut both = 0;
    let mut n = 0;
    while promoted.elapsed() < Duration::from_secs(2) {
        n += 1;
        both += u32::from(granted_to_both(&mut to_old, &mut to_new, n).await);
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    println!("negative control: both primaries granted {both} of {n} keys");
    assert!(both > 0, "the negative control saw no split brain");
    workers.wait_for_grants(50).await;
    // The old primary receives no more lock requests.
    drop(monitor.take());
    workers.wait_for_grants(50).await;
    let requests = monitor.take().into_iter().filter(|command| {
        !command.in_script() && command.args.iter().any(|arg| arg.starts_with("lock:k:"))
    });
    let requests: Vec<_> = requests
        .filter(|command| command.client != "master")
        .collect();
    let by_clients = requests
        .iter()
        .filter(|command| command.is("EVALSHA") || command.is("EVAL"))
        .count();
    assert_eq!(by_clients, 0, "{requests:?}");
    workers.finish().await.assert_clean();
}

/// After the primary is killed, calls are `Unavailable` until a replica is promoted. Replica
/// acknowledgement preserves mutual exclusion (guarantee 1, guarantee 5, guarantee 11).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_survive_a_killed_primary() {
    let set = SentinelSet::start().await;
    let workers = Workers::start(&set, 4, || builder().replicas(1)).await;
    workers.wait_for_grants(50).await;
    let locks = builder().replicas(1).connect(&set.url()).await.unwrap();
    let patient = builder()
        .replicas(1)
        .replicas_within(PATIENCE / 4)
        .response_timeout(PATIENCE);
    let patient = patient.connect(&set.url()).await.unwrap();
    let renewed = hold(patient.lock("renewed", Duration::from_secs(20)).renew()).await;
    let old = &set.servers()[0];
    old.kill().await;
    let error = locks
        .lock("order:1", TTL)
        .acquire(OnDrop::Release)
        .await
        .unwrap_err();
    assert_eq!(error.kind(), LockErrorKind::Unavailable, "{error}");
    let (_, promoted) = set.promoted(old).await;
    workers.wait_for_grants(1).await;
    println!(
        "granted again {} ms after the promotion was seen",
        promoted.elapsed().as_millis()
    );
    workers.wait_for_grants(50).await;
    assert!(!renewed.is_lost());
    eventually(
        "the lease is extended on the new primary",
        PATIENCE,
        async || renewed.extend(TTL).await.is_ok(),
    )
    .await;
    assert_eq!(renewed.release().await, ReleaseOutcome::Released);
    workers.finish().await.assert_clean();
}

/// No call fails between the start of a graceful failover and the moment when the old primary has
/// become a replica (guarantee 5, guarantee 11).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_call_fails_during_a_graceful_failover() {
    let set = SentinelSet::start().await;
    set.tolerate_stalls().await;
    let locks = connect_patient(&set).await;
    let granted = Arc::<AtomicU64>::default();
    let stop = Arc::<AtomicBool>::default();
    let tasks = (0..8).map(|n| {
        let locks = locks.clone();
        let granted = Arc::clone(&granted);
        let stop = Arc::clone(&stop);
        tokio::spawn(async move {
            while !stop.load(Ordering::Relaxed) {
                // The call uses `wait`, because the key can briefly remain on a new primary that
                // did not receive the previous release.
                let guard = hold(
                    locks
                        .lock(Key::verbatim(format!("n:{n}")), TTL)
                        .wait(PATIENCE),
                )
                .await;
                // Limits the rate, because the manager replays at most 10,000 releases.
                tokio::time::sleep(Duration::from_millis(4)).await;
                guard.release().await;
                granted.fetch_add(1, Ordering::Relaxed);
            }
        })
    });
    let tasks: Vec<_> = tasks.collect();
    let wait_for_grants = async || {
        let before = granted.load(Ordering::Relaxed);
        eventually("locks are granted", PATIENCE, async || {
            granted.load(Ordering::Relaxed) > before + 100
        })
        .await;
    };
    wait_for_grants().await;
    set.fail_over().await;
    set.promoted(&set.servers()[0]).await;
    wait_for_grants().await;
    set.settled().await;
    wait_for_grants().await;
    stop.store(true, Ordering::Relaxed);
    for task in tasks {
        task.await.expect("no call fails");
    }
}

/// A call to an unresponsive primary times out. After the promotion, the new primary grants locks
/// (guarantee 5, guarantee 11).
#[tokio::test]
async fn calls_move_from_an_unresponsive_primary_to_its_promoted_replica() {
    let set = SentinelSet::start().await;
    let locks = builder()
        .response_timeout(Duration::from_secs(1))
        .connect(&set.url())
        .await
        .unwrap();
    let guard = hold(locks.lock("order:1", TTL)).await;
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
    let old = &set.servers()[0];
    old.pause();
    let error = locks
        .lock("order:2", TTL)
        .acquire(OnDrop::Release)
        .await
        .unwrap_err();
    assert_eq!(error.kind(), LockErrorKind::Unavailable, "{error}");
    assert_eq!(
        error.store_error().unwrap().kind(),
        StoreErrorKind::Timeout,
        "{error}"
    );
    let (new, _) = set.promoted(old).await;
    eventually("the new primary grants the lock", PATIENCE, async || {
        let Ok(guard) = locks.lock("order:3", TTL).acquire(OnDrop::Release).await else {
            return false;
        };
        let is_on_server = new.exists(guard.key()).await;
        guard.release().await;
        is_on_server
    })
    .await;
}

/// A call that waits during a failover acquires the lock on the new primary (guarantee 10,
/// guarantee 11).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiter_acquires_on_the_new_primary() {
    let set = SentinelSet::start().await;
    set.tolerate_stalls().await;
    let holder = connect_patient(&set).await;
    let waiter = connect_patient(&set).await;
    let guard = hold(holder.lock("order:1", TTL)).await;
    let waiting = tokio::spawn(async move {
        waiter
            .lock("order:1", TTL)
            .wait(TTL * 2)
            .acquire(OnDrop::Release)
            .await
            .map(|guard| guard.key().to_owned())
    });
    let old = &set.servers()[0];
    eventually("the replicas have the key", PATIENCE, async || {
        set.servers()[1].exists(guard.key()).await && set.servers()[2].exists(guard.key()).await
    })
    .await;
    set.fail_over().await;
    set.promoted(old).await;
    assert_eq!(guard.release().await, ReleaseOutcome::Released);
    let woken = tokio::time::timeout(PATIENCE, waiting)
        .await
        .expect("the release wakes the waiter");
    assert_eq!(woken.unwrap().unwrap(), "lock:order:1");
}

/// Connects with timeouts that are long enough for a busy machine.
async fn connect_patient(set: &SentinelSet) -> LockManager {
    builder()
        .response_timeout(PATIENCE)
        .connect(&set.url())
        .await
        .unwrap()
}

/// Tests with fake Sentinels, whose scripted replies and events decide which server the manager
/// uses. Both data servers act as primaries, as they do just after a graceful failover.
mod scripted {
    use lock_runtime::OnDrop;

    use super::*;

    struct Scripted {
        /// The first server is the primary until the Sentinels announce the second.
        servers: [RedisServer; 2],
        sentinels: Vec<ScriptedSentinel>,
    }

    impl Scripted {
        async fn start(sentinels: usize) -> Self {
            let servers = [RedisServer::start().await, RedisServer::start().await];
            let mut set = Self {
                servers,
                sentinels: Vec::new(),
            };
            for _ in 0..sentinels {
                set.sentinels
                    .push(ScriptedSentinel::start(set.ports()[0]).await);
            }
            set
        }

        fn ports(&self) -> [u16; 2] {
            [self.servers[0].port(), self.servers[1].port()]
        }

        /// Connects with timeouts that are long enough for a busy machine.
        async fn connect(&self) -> LockManager {
            let builder = builder().response_timeout(PATIENCE);
            builder
                .connect(&url_of_scripted(&self.sentinels))
                .await
                .unwrap()
        }

        /// Connects, and waits until the manager has subscribed to all Sentinels.
        async fn connect_and_subscribe(&self) -> LockManager {
            let locks = self.connect().await;
            self.assert_granted_by(&locks, 0).await;
            for sentinel in &self.sentinels {
                sentinel.wait_for_subscriber().await;
            }
            locks
        }

        /// Acquires a lock, and asserts that the server at index `server` granted it.
        async fn assert_granted_by(&self, locks: &LockManager, server: usize) {
            let guard = hold(locks.lock("order:1", TTL)).await;
            let found = self.servers[server].get(guard.key()).await;
            assert_eq!(
                found.as_deref(),
                Some(guard.token()),
                "not granted by the server {server}"
            );
            assert_eq!(guard.release().await, ReleaseOutcome::Released);
        }

        async fn switch(&self, sentinel: usize, epoch: u32) {
            let [old, new] = self.ports();
            self.sentinels[sentinel]
                .announce_failover(old, new, epoch)
                .await;
        }
    }

    /// A failover happens between `connect` and the first lock, before the manager has subscribed
    /// (guarantee 1, guarantee 11).
    #[tokio::test]
    async fn manager_follows_a_failover_that_precedes_its_first_acquisition() {
        let set = Scripted::start(3).await;
        let locks = set.connect().await;
        for sentinel in 0..3 {
            set.switch(sentinel, 1).await;
        }
        set.assert_granted_by(&locks, 1).await;
        set.assert_granted_by(&locks, 1).await;
    }

    /// One Sentinel announces a failover while the manager is disconnected from it, and the other
    /// Sentinels do not know about the failover. After reconnecting, the manager queries that
    /// Sentinel for the current primary (guarantee 1, guarantee 11).
    #[tokio::test]
    async fn manager_learns_of_a_missed_failover_when_it_reconnects_to_the_sentinel() {
        let set = Scripted::start(3).await;
        let locks = set.connect_and_subscribe().await;
        set.sentinels[0].proxy().refuse_new_connections();
        set.sentinels[0].proxy().cut();
        set.switch(0, 1).await;
        set.sentinels[0].proxy().accept_new_connections();
        set.sentinels[0].wait_for_subscriber().await;
        let new = &set.servers[1];
        eventually(
            "the new primary grants the lock",
            PATIENCE / 2,
            async || {
                let guard = hold(locks.lock("order:2", TTL)).await;
                let is_on_server = new.exists(guard.key()).await;
                guard.release().await;
                is_on_server
            },
        )
        .await;
    }

    /// The manager still follows failovers after `address_map` has panicked (guarantee 1,
    /// guarantee 11).
    #[tokio::test]
    async fn failovers_are_followed_after_address_map_panics() {
        let set = Scripted::start(1).await;
        let ([old, new], is_unknown) = (set.ports(), AtomicBool::new(true));
        let map = move |host: &str, port: u16| {
            assert!(
                port != new || !is_unknown.swap(false, Ordering::Relaxed),
                "no such server"
            );
            (host.to_owned(), port)
        };
        let builder = builder().response_timeout(PATIENCE).address_map(map);
        let locks = builder
            .connect(&url_of_scripted(&set.sentinels))
            .await
            .unwrap();
        set.assert_granted_by(&locks, 0).await;
        set.sentinels[0].wait_for_subscriber().await;
        for (epoch, from, to, server) in [(1, old, new, 1), (2, new, old, 0)] {
            set.sentinels[0].announce_failover(from, to, epoch).await;
            eventually(
                "the current primary grants the lock",
                PATIENCE,
                async || {
                    // A release may go to the new primary and leave the key on the old one, because
                    // these servers do not replicate. So the key differs after each failover.
                    let Ok(guard) = locks
                        .lock(Key::verbatim(format!("order:{server}")), TTL)
                        .acquire(OnDrop::Release)
                        .await
                    else {
                        return false;
                    };
                    let is_on_server = set.servers[server].exists(guard.key()).await;
                    guard.release().await;
                    is_on_server
                },
            )
            .await;
        }
    }

    /// Sentinels that missed a failover do not lead the manager back to the old primary, even if
    /// they are the majority and the Sentinel that announced it is down (guarantee 1,
    /// guarantee 11).
    #[tokio::test]
    async fn stale_sentinels_do_not_undo_a_failover() {
        let set = Scripted::start(3).await;
        let locks = set.connect_and_subscribe().await;
        set.switch(0, 1).await;
        let new = &set.servers[1];
        eventually("the new primary grants the lock", PATIENCE, async || {
            let guard = hold(locks.lock("order:2", TTL)).await;
            let is_on_server = new.exists(guard.key()).await;
            guard.release().await;
            is_on_server
        })
        .await;
        set.sentinels[0].proxy().refuse_new_connections();
        for sentinel in &set.sentinels {
            sentinel.proxy().cut();
            drop(sentinel.proxy().take_commands());
        }
        for sentinel in &set.sentinels[1..] {
            // Make the manager query each stale Sentinel twice. The second query proves that it has
            // processed the reply to the first.
            for _ in 0..2 {
                sentinel.wait_for_subscriber().await;
                sentinel.proxy().wait_for("SENTINEL").await;
                set.assert_granted_by(&locks, 1).await;
                sentinel.proxy().cut();
                drop(sentinel.proxy().take_commands());
            }
        }
        set.assert_granted_by(&locks, 1).await;
    }

    /// The old primary is unreachable, and a call is waiting to connect to it. The failover event
    /// redirects the call to the new primary (guarantee 5, guarantee 9, guarantee 11).
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn failover_event_interrupts_a_pending_connect() {
        let set = Scripted::start(3).await;
        let [old, new] = set.ports();
        let name = Proxy::start(old);
        for sentinel in &set.sentinels {
            sentinel.set_primary(name.port(), 0);
        }
        let locks = set.connect_and_subscribe().await;
        name.black_hole();
        name.cut();
        let before = name.accepted();
        let caller = locks.clone();
        let call = tokio::spawn(async move {
            caller
                .lock("order:1", TTL)
                .acquire(OnDrop::Release)
                .await
                .map(drop)
        });
        eventually("the call waits for a connection", PATIENCE, async || {
            name.accepted() > before
        })
        .await;
        let announced = Instant::now();
        set.sentinels[0]
            .announce_failover(name.port(), new, 1)
            .await;
        call.await.unwrap().expect("there is a primary");
        // The response timeout and the connect timeout are both 10 s.
        assert!(
            announced.elapsed() < PATIENCE / 3,
            "granted {:?} after the event",
            announced.elapsed()
        );
        set.assert_granted_by(&locks, 1).await;
    }

    /// The acquisition reached the replica before the failover, but the release, which the old
    /// primary confirmed, did not. The manager repeats the release on the new primary, so no key
    /// remains (guarantee 3, guarantee 11).
    #[tokio::test]
    async fn release_is_replayed_on_the_new_primary() {
        for how in ["awaited", "dropped", "cancelled"] {
            let set = Scripted::start(3).await;
            let [old, new] = &set.servers;
            let name = Proxy::start(old.port());
            for sentinel in &set.sentinels {
                sentinel.set_primary(name.port(), 0);
            }
            let locks = set.connect_and_subscribe().await;
            let new_has_key = async || new.exists("lock:order:7").await;
            new.call::<()>(&["REPLICAOF", "127.0.0.1", &old.port().to_string()])
                .await;
            if how == "cancelled" {
                name.next("SET", Fault::HoldReply);
                let call = tokio::spawn(locks.lock("order:7", TTL).acquire(OnDrop::Release));
                eventually("the replica has the key", PATIENCE, new_has_key).await;
                new.call::<()>(&["REPLICAOF", "NO", "ONE"]).await;
                call.abort();
                drop(call.await);
            } else {
                let guard = hold(locks.lock("order:7", TTL)).await;
                eventually("the replica has the key", PATIENCE, new_has_key).await;
                new.call::<()>(&["REPLICAOF", "NO", "ONE"]).await;
                if how == "awaited" {
                    assert_eq!(guard.release().await, ReleaseOutcome::Released);
                }
            }
            eventually(
                "the old primary has deleted the key",
                PATIENCE,
                async || !old.exists("lock:order:7").await,
            )
            .await;
            assert!(new_has_key().await);
            set.sentinels[0]
                .announce_failover(name.port(), new.port(), 1)
                .await;
            eventually(
                format!("{how}: the new primary has deleted the key"),
                PATIENCE,
                async || !new_has_key().await,
            )
            .await;
        }
    }

    /// A held lock was not replicated before the failover. The next caller acquires it with a
    /// greater fencing token, and the first holder detects the loss at its renewal or release
    /// (guarantee 4, guarantee 11).
    #[tokio::test]
    async fn holder_detects_a_lock_lost_in_failover() {
        let set = Scripted::start(3).await;
        let locks = set.connect_and_subscribe().await;
        let others = set.connect_and_subscribe().await;
        let renewed = hold(locks.lock("renewed", TTL / 10).renew()).await;
        let fenced = hold(locks.lock("fenced", TTL).fenced()).await;
        for sentinel in 0..3 {
            set.switch(sentinel, 1).await;
        }
        tokio::time::timeout(PATIENCE, renewed.lost())
            .await
            .expect("the renewal finds no key");
        assert_eq!(renewed.release().await, ReleaseOutcome::NotHeld);
        let next = hold(others.lock("fenced", TTL).fenced().wait(PATIENCE)).await;
        assert!(
            next.fence() > fenced.fence(),
            "{:?} after {:?}",
            next.fence(),
            fenced.fence()
        );
        assert_eq!(fenced.release().await, ReleaseOutcome::NotHeld);
        assert_eq!(next.release().await, ReleaseOutcome::Released);
    }

    /// While the manager is subscribed to a Sentinel's events, it does not query the Sentinel for
    /// each acquisition (guarantee 8).
    #[tokio::test]
    async fn acquisitions_do_not_query_sentinels() {
        const LOCKS: usize = 30;
        let set = Scripted::start(1).await;
        let locks = set.connect_and_subscribe().await;
        drop(set.sentinels[0].proxy().take_commands());
        for _ in 0..LOCKS {
            set.assert_granted_by(&locks, 0).await;
        }
        // The limit is not zero, because the manager also queries each Sentinel periodically.
        let commands = set.sentinels[0].proxy().take_commands().len();
        assert!(commands < LOCKS, "{commands} commands");
    }

    /// `topology` reports whether each Sentinel is connected (guarantee 4).
    #[tokio::test]
    async fn topology_method_reports_whether_each_sentinel_is_connected() {
        let set = Scripted::start(2).await;
        let locks = set.connect_and_subscribe().await;
        let sentinels = || {
            let servers = locks.topology().servers.into_iter();
            servers
                .filter(|server| server.role == ServerRole::Sentinel)
                .map(|server| server.is_connected)
        };
        eventually("all Sentinels are connected", PATIENCE, async || {
            sentinels().all(|connected| connected)
        })
        .await;
        set.sentinels[1].proxy().refuse_new_connections();
        set.sentinels[1].proxy().cut();
        eventually("one Sentinel is disconnected", PATIENCE, async || {
            sentinels().eq([true, false])
        })
        .await;
    }
}
