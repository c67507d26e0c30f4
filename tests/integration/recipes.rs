//! Runs the manual's recipes, which are the files in `recipes/`, except those that `recipe_faults`
//! runs. Also tests the manual's advice on ACLs for connection pools and on client disconnects in
//! actix-web.

use lock_runtime::LockManager;
use tests::managers::patient;
use tests::server::RedisServer;
use tests::{PATIENCE, clock, eventually};

const TTL: std::time::Duration = std::time::Duration::from_mins(1);

/// Starts a server and connects two managers, which behave like two processes.
async fn two_processes() -> (RedisServer, LockManager, LockManager) {
    let server = RedisServer::start().await;
    let one = patient().connect(&server.url()).await.unwrap();
    let other = patient().connect(&server.url()).await.unwrap();
    (server, one, other)
}

async fn wait_until_queued(server: &RedisServer, key: &str) {
    let queue = format!("queue:{{lock:{key}}}");
    eventually("a waiter is queued", PATIENCE, async || {
        server.exists(&queue).await
    })
    .await;
}

mod wait_forever {
    use lock_runtime::OnDrop;

    use super::*;

    include!("recipes/wait_forever.rs");

    struct Database(tokio::sync::Mutex<u32>);

    impl Database {
        /// Fails once the counter is full.
        async fn apply_migrations(&self) -> anyhow::Result<()> {
            let mut runs = self.0.lock().await;
            anyhow::ensure!(*runs < u32::MAX, "the migration failed");
            *runs += 1;
            Ok(())
        }
    }

    #[tokio::test]
    async fn failed_migration_is_reported() {
        let database = Database(u32::MAX.into());
        let result = LockManager::in_memory().scope(migrate(&database)).await;
        assert_eq!(result.unwrap_err().to_string(), "the migration failed");
    }

    #[tokio::test(start_paused = true)]
    async fn migration_waits_an_hour_for_the_holder() {
        let locks = LockManager::in_memory();
        let database = Database(0.into());
        let hour = Duration::from_hours(1);
        let guard = locks
            .lock("migrations", hour * 2)
            .acquire(OnDrop::Release)
            .await
            .unwrap();
        let hold = async {
            tokio::time::sleep(hour).await;
            assert_eq!(*database.0.lock().await, 0);
            guard.release().await;
        };
        tokio::join!(locks.scope(migrate(&database)), hold)
            .0
            .unwrap();
        assert_eq!(database.0.into_inner(), 1);
    }

    #[tokio::test]
    async fn migration_runs_after_another_process_releases() {
        let ((server, locks, other), database) = (two_processes().await, Database(0.into()));
        let guard = other
            .lock("migrations", TTL)
            .acquire(OnDrop::Release)
            .await
            .unwrap();
        let hold = async {
            wait_until_queued(&server, "migrations").await;
            guard.release().await;
        };
        tokio::join!(locks.scope(migrate(&database)), hold)
            .0
            .unwrap();
        assert_eq!(database.0.into_inner(), 1);
    }
}

mod streaming {
    use super::{PATIENCE, eventually, two_processes};

    include!("recipes/streaming.rs");

    fn read_rows(id: u64) -> impl futures_util::Stream<Item = String> {
        futures_util::stream::iter(1..=2).map(move |row| format!("{id}.{row}"))
    }

    #[tokio::test]
    async fn lock_is_held_until_the_response_stream_is_dropped() {
        let (server, locks, other) = two_processes().await;
        let mut rows = export(State(locks), Path(7))
            .await
            .unwrap()
            .into_data_stream();
        for expected in ["7.1", "7.2"] {
            assert_eq!(rows.next().await.unwrap().unwrap(), expected);
            assert!(
                export(State(other.clone()), Path(7))
                    .await
                    .unwrap_err()
                    .is_busy()
            );
        }
        drop(rows);
        eventually("the lock is released", PATIENCE, async || {
            !server.exists("lock:export:7").await
        })
        .await;
    }

    #[tokio::test(start_paused = true)]
    async fn slow_download_outlasts_the_ttl() {
        let body = export(State(LockManager::in_memory()), Path(7)).await;
        let mut rows = body.unwrap().into_data_stream();
        tokio::time::sleep(Duration::from_secs(100)).await;
        assert_eq!(rows.next().await.unwrap().unwrap(), "7.1");
    }

    #[tokio::test(start_paused = true)]
    async fn stream_fails_after_max_hold() {
        let body = export(State(LockManager::in_memory()), Path(7))
            .await
            .unwrap();
        tokio::time::sleep(Duration::from_secs(3700)).await;
        assert_eq!(
            body.into_data_stream()
                .next()
                .await
                .unwrap()
                .unwrap_err()
                .to_string(),
            "lock lost"
        );
    }
}

mod readiness {
    use tests::events::Recorder;

    use super::{PATIENCE, eventually, two_processes};

    include!("recipes/readiness.rs");

    /// Guarantee 9. An instance that is not ready gets no traffic, so only the probe reconnects.
    #[tokio::test]
    async fn probe_recovers_when_redis_has_restarted() {
        let (server, locks, _) = two_processes().await;
        assert!(is_ready(&locks, "web-1").await);
        server.kill().await;
        let fails = async || !is_ready(&locks, "web-1").await;
        eventually("the probe fails", PATIENCE, fails).await;
        server.restart().await;
        assert!(is_ready(&locks, "web-1").await);
    }

    #[tokio::test]
    async fn probe_fails_if_redis_cannot_store_a_lock() {
        let (server, locks, _) = two_processes().await;
        server.config_set("maxmemory", "1").await;
        assert!(!is_ready(&locks, "web-1").await);
    }

    /// The alert rules recognize the probe by its key template, which a guard would not have.
    /// `tests/checks/monitoring/rare_calls.yml` evaluates them with this one.
    #[tokio::test]
    async fn probe_has_the_template_that_the_alert_ignores() {
        let locks = LockManager::in_memory();
        let (recorder, _installed) = Recorder::install();
        assert!(is_ready(&locks, "web-1").await);
        let granted = recorder.wait_for(|event| event.field("outcome") == "granted");
        assert_eq!(granted.await.field("template"), "probe:<instance>");
    }

    #[tokio::test]
    async fn probe_succeeds_while_an_earlier_probe_has_its_key() {
        let (locks, ttl) = (LockManager::in_memory(), PATIENCE);
        let faults = locks.faults().unwrap();
        faults.give_to("probe:web-1", "web-1", ttl);
        assert!(is_ready(&locks, "web-1").await);
    }

    /// No alert rule counts these two outcomes as a fault.
    #[tokio::test]
    async fn simultaneous_probes_are_only_granted_and_released() {
        let (_server, one, other) = two_processes().await;
        let (recorder, _installed) = Recorder::install();
        for _ in 0..20 {
            let ready = tokio::join!(is_ready(&one, "web-1"), is_ready(&other, "web-2"));
            assert_eq!(ready, (true, true));
        }
        let events = recorder.events();
        let outcomes = events.iter().map(|event| event.field("outcome"));
        let acquisitions: Vec<_> = outcomes.filter(|it| *it != "released").collect();
        assert_eq!(acquisitions, ["granted"; 40]);
    }
}

mod cluster_slots {
    use tests::cluster::ClusterSet;

    use super::{PATIENCE, TTL, patient};

    use lock_runtime::{LockError, LockManager, LockManagerBuilder, OnDrop, redis_lock};

    fn builder() -> LockManagerBuilder {
        LockManager::builder().prefix("lock:{bank}:")
    }

    #[redis_lock(
        key = "account:<one>",
        key = "account:<other>",
        ttl = "30s",
        wait = "5s"
    )]
    async fn reconcile(one: u64, other: u64) -> Result<(), LockError> {
        Ok(())
    }

    #[tokio::test]
    async fn cross_slot_error_suggests_a_prefix_with_a_hash_tag() {
        let cluster = ClusterSet::start_small().await;
        let untagged = patient().connect(&cluster.url()).await.unwrap();
        let error = untagged
            .scope(reconcile(1, 2))
            .await
            .unwrap_err()
            .to_string();
        assert!(error.contains("`.prefix(\"lock:{app}:\")`"), "{error}");

        let tagged = builder()
            .connect_timeout(PATIENCE)
            .response_timeout(PATIENCE);
        let tagged = tagged.connect(&cluster.url()).await.unwrap();
        tagged.scope(reconcile(1, 2)).await.unwrap();
        let _guard = tagged
            .lock_all(["account:1", "account:2"], TTL)
            .acquire(OnDrop::Release)
            .await
            .unwrap();
        assert!(cluster.get("lock:{bank}:account:2").await.is_some());
    }
}

mod blocking {
    use std::sync::mpsc::{Receiver, channel, sync_channel};

    use super::{PATIENCE, eventually, two_processes};

    include!("recipes/blocking.rs");

    /// A fake index whose `compact` method blocks until the channel's sender is dropped.
    struct Index(Receiver<()>);

    impl Index {
        fn compact(&self) {
            while self.0.recv().is_ok() {}
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn lock_is_held_while_the_thread_blocks() {
        let (server, locks, _) = two_processes().await;
        let (finish, finished) = channel();
        let runtime = Handle::current();
        let work = tokio::task::spawn_blocking(move || compact(&runtime, &locks, &Index(finished)));
        eventually("the lock is held", PATIENCE, async || {
            server.exists("lock:index").await
        })
        .await;
        drop(finish);
        work.await.unwrap().unwrap();
        assert!(!server.exists("lock:index").await);
    }

    #[tokio::test(start_paused = true)]
    async fn lease_is_renewed_for_up_to_an_hour() {
        let locks = LockManager::in_memory();
        let (finish, finished) = sync_channel(0);
        let (runtime, shared) = (Handle::current(), locks.clone());
        tokio::task::spawn_blocking(move || compact(&runtime, &shared, &Index(finished)));
        let has_started = async || finish.try_send(()).is_ok();
        eventually("the compaction starts", PATIENCE, has_started).await;
        for (seconds, is_held) in [(3500, true), (200, false)] {
            crate::recipe_faults::advance_seconds(seconds).await;
            assert_eq!(locks.inspect("index").await.unwrap().is_some(), is_held);
        }
    }
}

mod normalized_key {
    use lock_runtime::{LockError, LockManager, redis_lock};

    #[redis_lock(key = "coupon:<code.trim().to_lowercase()>", ttl = "30s", lease = lock)]
    async fn key_of(code: &str) -> Result<String, LockError> {
        Ok(lock.key().to_owned())
    }

    #[tokio::test]
    async fn placeholder_normalizes_text() {
        let key = LockManager::in_memory().scope(key_of(" Ab")).await;
        assert_eq!(key.unwrap(), "lock:coupon:ab");
    }
}

mod cloud_tokens {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::time::Duration;

    use lock_runtime::OnDrop;

    use super::{PATIENCE, RedisServer, TTL, eventually};

    include!("recipes/cloud_tokens.rs");

    /// A fake cloud SDK. Each access token that it issues is added as a password of the Redis ACL
    /// user.
    #[derive(Clone)]
    struct Identity {
        user: &'static str,
        server: Arc<RedisServer>,
        issued: Arc<AtomicUsize>,
    }

    struct Token {
        secret: String,
        expires_at: SystemTime,
    }

    impl Identity {
        async fn fetch_token(&self) -> std::io::Result<Token> {
            let secret = format!("token-{}", self.issued.fetch_add(1, Ordering::Relaxed));
            let grant = [
                "ACL",
                "SETUSER",
                self.user,
                "on",
                &format!(">{secret}"),
                "~*",
                "&*",
                "+@all",
            ];
            self.server
                .try_call::<()>(&grant)
                .await
                .map_err(std::io::Error::other)?;
            Ok(Token {
                secret,
                expires_at: SystemTime::now() + Duration::from_secs(2),
            })
        }
    }

    #[tokio::test]
    async fn manager_authenticates_with_cloud_access_tokens_and_refreshes_them() {
        let server = Arc::new(RedisServer::start().await);
        let identity = Identity {
            user: "orders",
            server: Arc::clone(&server),
            issued: Arc::default(),
        };
        let patient = builder(identity.clone())
            .connect_timeout(PATIENCE)
            .response_timeout(PATIENCE);
        let locks = patient.connect(&server.url()).await.unwrap();
        let guard = locks
            .lock("order:7", TTL)
            .acquire(OnDrop::Release)
            .await
            .unwrap();
        assert!(
            server
                .clients()
                .await
                .iter()
                .any(|client| client.field("user") == "orders")
        );

        let issued = || identity.issued.load(Ordering::Relaxed);
        let before = issued();
        eventually("a new token is fetched", PATIENCE, async || {
            issued() > before
        })
        .await;
        assert_eq!(
            guard.release().await,
            lock_runtime::ReleaseOutcome::Released
        );
    }
}

mod pool_acl {
    use lock_runtime::{OnDrop, ReleaseOutcome};
    use tests::monitor::Monitor;

    use super::*;

    /// Runs the first `ACL SETUSER` line after this heading of the manual.
    async fn apply(server: &RedisServer, heading: &str) {
        let (_, section) = include_str!("../../lock-runtime/docs/redis-acl.md")
            .split_once(heading)
            .expect(heading);
        let line = section
            .lines()
            .find(|line| line.starts_with("ACL SETUSER"))
            .unwrap();
        server
            .call::<()>(&line.split(' ').collect::<Vec<_>>())
            .await;
    }

    /// A manager that connects by URL can load scripts instead, but one on a user-supplied
    /// connection cannot.
    #[tokio::test]
    async fn only_user_supplied_connections_need_eval() {
        let server = RedisServer::start().await;
        apply(&server, "### Exclusive locks").await;
        server
            .call::<()>(&["ACL", "SETUSER", "locks", "-eval"])
            .await;
        let url = server.url_with("locks", "password");
        let client = redis::Client::open(&*url).unwrap();
        let supplied = patient().build_on(tests::managers::patient_connection(&client).await);
        let error = supplied
            .lock("order:7", TTL)
            .acquire(OnDrop::Release)
            .await
            .unwrap_err();
        assert!(error.to_string().contains("NOPERM"), "{error}");

        let by_url = patient().connect(&url).await.unwrap();
        let guard = by_url
            .lock("order:7", TTL)
            .acquire(OnDrop::Release)
            .await
            .unwrap();
        guard.extend(TTL * 2).await.unwrap();
        assert_eq!(guard.release().await, ReleaseOutcome::Released);
    }

    #[tokio::test]
    async fn documented_acl_allows_pool_health_checks() {
        let server = RedisServer::start().await;
        apply(&server, "### Exclusive locks").await;
        apply(&server, "### Connection pools").await;
        let monitor = Monitor::attach(&server);
        let url = server.url_with("locks", "password");
        let bb8 = bb8::Pool::builder()
            .max_size(1)
            .connection_timeout(PATIENCE);
        let bb8 = bb8
            .build(redis::Client::open(&*url).unwrap())
            .await
            .unwrap();
        let deadpool =
            deadpool_redis::Manager::new_with_config(url, tests::managers::patient_config());
        let deadpool = deadpool_redis::Pool::builder(deadpool.unwrap())
            .max_size(1)
            .build()
            .unwrap();
        let on_bb8 = patient().build_on_pooled(bb8, async |pool| {
            let mut connection = pool.get_owned().await?;
            connection.set_response_timeout(PATIENCE);
            Ok::<_, bb8::RunError<redis::RedisError>>(connection)
        });
        for locks in [
            on_bb8,
            patient().build_on_pooled(deadpool, async |pool| pool.get().await),
        ] {
            assert_eq!(
                locks
                    .lock("order:7", TTL)
                    .acquire(OnDrop::Release)
                    .await
                    .unwrap()
                    .release()
                    .await,
                ReleaseOutcome::Released
            );
        }
        // `MONITOR` does not show denied commands, so seeing these health checks proves that the
        // ACL allows them.
        for name in ["PING", "UNWATCH"] {
            monitor.wait_for(|command| command.is(name)).await;
        }
    }
}

mod actix_disconnect {
    use actix_web::{App, HttpServer, web};
    use lock_runtime::{LockError, redis_lock};
    use tokio::io::AsyncWriteExt;

    use super::*;

    #[redis_lock(key = "order:7", ttl = "60s", on_cancel = release)]
    async fn never_finishes() -> Result<String, LockError> {
        std::future::pending().await
    }

    #[tokio::test]
    async fn tcp_reset_drops_the_handler_and_releases_the_lock() {
        let (server, locks, _) = two_processes().await;
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let app = move || {
            App::new()
                .wrap(locks.layer())
                .route("/", web::get().to(never_finishes))
        };
        let service = HttpServer::new(app)
            .workers(1)
            .disable_signals()
            .listen(listener)
            .unwrap()
            .run();
        let handle = service.handle();
        tokio::spawn(service);

        let mut client = tokio::net::TcpStream::connect(address).await.unwrap();
        client
            .write_all(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n")
            .await
            .unwrap();
        eventually("the handler runs", PATIENCE, async || {
            server.exists("lock:order:7").await
        })
        .await;
        client.set_zero_linger().unwrap();
        drop(client);
        eventually("the lock is released", PATIENCE, async || {
            !server.exists("lock:order:7").await
        })
        .await;
        clock::timeout(PATIENCE, handle.stop(false)).await.unwrap();
    }
}
