//! Shutdown: a service that is terminated finishes its work and leaves no key, or else keeps the
//! locks of its unfinished requests.

use std::time::{Duration, Instant};

use lock_runtime::{
    LockError, LockManager, OnDrop, StoreErrorKind, redis_lock, set_global_manager,
};
use tests::locks::hold;
use tests::managers::{both, patient, patient_connection};
use tests::poll::poll_once;
use tests::process::Process;
use tests::proxy::{Fault, Proxy};
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};

const TTL: Duration = Duration::from_mins(1);

// The files in `shutdown/` are the examples of the manual's `frameworks.md`.
include!("shutdown/signal.rs");

/// Asserts that the lock of a process that has exited still holds `token`, blocks other processes,
/// and will expire.
pub(crate) async fn assert_left_to_expire(server: &RedisServer, name: &str, token: &str) {
    let key = format!("lock:{name}");
    assert_eq!(server.get(&key).await.as_deref(), Some(token));
    assert!(server.pttl(&key).await > 0);
    let next_process = patient().connect(&server.url()).await.unwrap();
    assert!(
        next_process
            .lock(lock_runtime::Key::verbatim(name), TTL)
            .acquire(OnDrop::Release)
            .await
            .unwrap_err()
            .is_busy()
    );
}

/// Sends SIGTERM to a real process. Every request that has a lock finishes, even if it needs a second
/// one, and no key remains (guarantees 3 and 5). Waiters are served too, unless `shutdown` is called
/// before the server has stopped, as in the recipe for actix-web.
mod sigterm {
    use std::future::Future;
    use std::net::SocketAddr;

    use lock_runtime::OnDrop;
    use lock_runtime::redis::AsyncCommands;
    use tokio::task::{LocalSet, spawn_local};

    use super::*;

    const SERVICE: &str = "LOCK_RUNTIME_TEST_SERVICE";
    const URL: &str = "LOCK_RUNTIME_TEST_URL";
    /// The body of `pay` keeps running until the test creates this Redis key.
    const FINISH_KEY: &str = "finish";
    /// If the test creates this key instead, the body waits for a reply that never arrives.
    const HANG_KEY: &str = "hang";
    const TERMINATED: &str = "received SIGTERM";
    const SHUTTING_DOWN: &str = "the manager rejects new calls";

    type Done = Result<(), Box<dyn std::error::Error>>;

    /// The locked function that every service calls.
    #[redis_lock(key = "order:<order_id>", ttl = "60s", wait = "60s")]
    async fn pay(order_id: u64) -> Result<String, LockError> {
        println!("paying {order_id}");
        let client = lock_runtime::redis::Client::open(std::env::var(URL).unwrap()).unwrap();
        let mut server = patient_connection(&client).await;
        while !server.exists::<_, bool>(FINISH_KEY).await.unwrap() {
            if server.exists::<_, bool>(HANG_KEY).await.unwrap() {
                std::future::pending::<()>().await;
            }
            tests::clock::sleep(Duration::from_millis(5)).await;
        }
        take_from_stock().await?;
        Ok(format!("paid {order_id}"))
    }

    #[redis_lock(key = "stock", ttl = "60s", wait = "60s")]
    async fn take_from_stock() -> Result<(), LockError> {
        println!("taken from stock");
        Ok(())
    }

    async fn log_and_pay(name: &str, order_id: u64) -> Result<String, LockError> {
        println!("requested by {name}");
        pay(order_id).await
    }

    mod with_axum {
        use std::error::Error;

        use axum::extract::Path;
        use axum::http::StatusCode;
        use axum::routing::post;
        use tokio::net::TcpListener;

        use super::super::{Duration, LockManager, terminated};

        async fn serve(
            listener: TcpListener,
            routes: axum::Router,
            locks: LockManager,
        ) -> Result<(), Box<dyn Error>> {
            let app = routes.layer(
                locks
                    .layer()
                    .finish_on_cancel()
                    .give_up_after(Duration::from_mins(1)),
            );
            axum::serve(listener, app)
                .with_graceful_shutdown(terminated())
                .await?;
            Ok(locks.shutdown(Duration::from_secs(10)).await?)
        }

        async fn pay(Path((name, order_id)): Path<(String, u64)>) -> Result<String, StatusCode> {
            super::log_and_pay(&name, order_id)
                .await
                .map_err(|_| StatusCode::CONFLICT)
        }

        pub(super) async fn run(locks: LockManager) -> super::Done {
            let listener = TcpListener::bind(("127.0.0.1", 0)).await?;
            println!("serving at {}", listener.local_addr()?);
            serve(
                listener,
                axum::Router::new().route("/{name}/{order_id}", post(pay)),
                locks,
            )
            .await
        }
    }

    mod with_actix {
        use actix_web::web;

        use super::super::{LockError, terminated};

        include!("shutdown/actix.rs");

        /// Calls `shutdown` after the server has stopped, which suits only requests whose clients
        /// stay.
        async fn serve_then_shut_down(
            listener: TcpListener,
            locks: LockManager,
            has_layer: bool,
        ) -> super::Done {
            let layer = locks.layer().finish_on_cancel();
            let app = move || {
                let layer = actix_web::middleware::Condition::new(has_layer, layer.clone());
                App::new().wrap(layer).configure(routes)
            };
            HttpServer::new(app).listen(listener)?.run().await?;
            Ok(locks.shutdown(Duration::from_secs(10)).await?)
        }

        async fn pay(path: web::Path<(String, u64)>) -> Result<String, LockError> {
            let (name, order_id) = path.into_inner();
            super::log_and_pay(&name, order_id).await
        }

        fn routes(config: &mut web::ServiceConfig) {
            config.route("/{name}/{order_id}", web::post().to(pay));
        }

        pub(super) async fn run(service: &str, locks: LockManager) -> super::Done {
            let listener = TcpListener::bind(("127.0.0.1", 0))?;
            println!("serving at {}", listener.local_addr()?);
            match service {
                "actix" => serve(listener, locks).await,
                "actix without a layer" => serve_then_shut_down(listener, locks, false).await,
                _ => serve_then_shut_down(listener, locks, true).await,
            }
        }
    }

    mod with_tonic {
        use std::sync::Arc;

        use tonic::{Request, Response, Status};

        use super::super::terminated;
        use crate::frameworks::tonic_service::{Orders, OrdersServer};

        include!("shutdown/tonic.rs");

        struct Checkout;

        #[tonic::async_trait]
        impl Orders for Checkout {
            async fn pay(&self, request: Request<u64>) -> Result<Response<u64>, Status> {
                // A message is a single number: the caller's number times 100, plus the order id.
                let name = request.get_ref() / 100;
                let order_id = request.get_ref() % 100;
                match super::log_and_pay(&format!("call {name}"), order_id).await {
                    Ok(_) => Ok(Response::new(order_id)),
                    Err(_) => Err(Status::aborted("")),
                }
            }
        }

        pub(super) async fn run(locks: LockManager) -> super::Done {
            let address = SocketAddr::from(([127, 0, 0, 1], tests::free_port()));
            println!("serving at {address}");
            serve(
                address,
                Routes::new(OrdersServer(Arc::new(Checkout))),
                locks,
            )
            .await
        }
    }

    #[test]
    #[ignore = "entry point of a child process"]
    fn child_process_entry_point() {
        let (Ok(service), Ok(url)) = (std::env::var(SERVICE), std::env::var(URL)) else {
            return;
        };
        let subscriber = tracing_subscriber::fmt().with_max_level(tracing::Level::DEBUG);
        subscriber.init();
        let is_actix = service.starts_with("actix");
        let main = async {
            let locks = patient().connect(&url).await?;
            set_global_manager(locks.clone())?;
            let (signal, probe) = (terminated(), locks.clone());
            tokio::spawn(async move {
                signal.await;
                println!("{TERMINATED}");
                while probe
                    .lock("probe", TTL)
                    .acquire(OnDrop::Release)
                    .await
                    .err()
                    .is_none_or(|error| error.is_busy())
                {
                    tests::clock::sleep(Duration::from_millis(20)).await;
                }
                println!("{SHUTTING_DOWN}");
            });
            match &*service {
                "axum" => with_axum::run(locks).await,
                "tonic" => with_tonic::run(locks).await,
                _ => with_actix::run(&service, locks).await,
            }
        };
        let ended = if is_actix {
            actix_web::rt::System::new().block_on(main)
        } else {
            tokio::runtime::Runtime::new().unwrap().block_on(main)
        };
        ended.unwrap();
    }

    async fn start(service: &str) -> (RedisServer, Process) {
        let server = RedisServer::start().await;
        let child = concat!(module_path!(), "::child_process_entry_point");
        let child = Process::of_this_test(child, &[(SERVICE, service), (URL, &server.url())]);
        (server, child)
    }

    async fn address_of(child: &Process) -> SocketAddr {
        let line = child.wait_for_line("serving at ").await;
        line.rsplit(' ').next().unwrap().parse().unwrap()
    }

    async fn assert_exits_without_keys(server: &RedisServer, child: &Process) {
        let ended = child.wait(PATIENCE).await;
        assert!(ended.success(), "{ended}: {:#?}", child.lines());
        assert_eq!(server.keys("lock:*").await, Vec::<String>::new());
    }

    /// Sends SIGTERM while one call runs its body and a second call waits for the same lock.
    async fn assert_graceful_shutdown<T, F>(
        service: &str,
        call: impl Fn(SocketAddr, &'static str) -> F,
        paid: T,
    ) where
        T: std::fmt::Debug + PartialEq + 'static,
        F: Future<Output = T> + 'static,
    {
        LocalSet::new()
            .run_until(terminate_during_two_calls(service, call, paid))
            .await;
    }

    async fn terminate_during_two_calls<T, F>(
        service: &str,
        call: impl Fn(SocketAddr, &'static str) -> F,
        paid: T,
    ) where
        T: std::fmt::Debug + PartialEq + 'static,
        F: Future<Output = T> + 'static,
    {
        let (server, child) = start(service).await;
        let address = address_of(&child).await;
        let first = spawn_local(call(address, "1"));
        child.wait_for_line("paying 7").await;
        let second = spawn_local(call(address, "2"));
        child.wait_for_line("requested by call 2").await;
        child.terminate();
        child.wait_for_line(TERMINATED).await;
        assert!(
            server.exists("lock:order:7").await,
            "the first call should still hold the lock"
        );
        server.set(FINISH_KEY, "").await;
        assert_eq!(first.await.unwrap(), paid);
        assert_eq!(second.await.unwrap(), paid);
        assert_exits_without_keys(&server, &child).await;
    }

    async fn post(address: SocketAddr, name: &'static str) -> (u16, String) {
        crate::frameworks::send(address, "POST", &format!("/call%20{name}/7"), "").await
    }

    #[tokio::test]
    async fn axum_finishes_accepted_requests_after_sigterm() {
        assert_graceful_shutdown("axum", post, (200, "paid 7".to_owned())).await;
    }

    #[tokio::test]
    async fn actix_finishes_accepted_requests_after_sigterm() {
        assert_graceful_shutdown("actix without a layer", post, (200, "paid 7".to_owned())).await;
    }

    async fn call_tonic(address: SocketAddr, name: &'static str) -> Result<u64, tonic::Code> {
        let endpoint = tonic::transport::Endpoint::new(format!("http://{address}")).unwrap();
        let mut channel = None;
        eventually("the server accepts connections", PATIENCE, async || {
            channel = endpoint.connect().await.ok();
            channel.is_some()
        })
        .await;
        let channel = channel.unwrap();
        let number = name.parse::<u64>().unwrap() * 100 + 7;
        crate::frameworks::tonic_service::call(&channel, number)
            .await
            .map_err(|(code, _)| code)
    }

    #[tokio::test]
    async fn tonic_finishes_accepted_requests_after_sigterm() {
        assert_graceful_shutdown("tonic", call_tonic, Ok(7)).await;
    }

    /// Sends SIGTERM during a payment whose client has left.
    async fn terminate_after_a_disconnect(service: &str) -> (RedisServer, Process) {
        let (server, child) = start(service).await;
        let address = address_of(&child).await;
        let request = async {
            if service == "tonic" {
                call_tonic(address, "1").await.ok();
            } else {
                crate::frameworks::send_until_reset(address, "/1/7").await;
            }
        };
        tokio::select! {
            () = request => panic!("the request ended early"),
            _ = child.wait_for_line("paying 7") => {}
        }
        child.wait_for_line("request_moved").await;
        child.terminate();
        (server, child)
    }

    #[tokio::test]
    async fn request_whose_client_has_left_takes_its_second_lock_after_sigterm() {
        for service in ["axum", "actix", "tonic"] {
            let (server, child) = terminate_after_a_disconnect(service).await;
            child.wait_for_line(SHUTTING_DOWN).await;
            server.set(FINISH_KEY, "").await;
            child.wait_for_line("taken from stock").await;
            assert_exits_without_keys(&server, &child).await;
        }
    }

    /// Guarantee 1: the payment never ends, so the recipe's `shutdown` times out after 10 s.
    async fn assert_unfinished_request_keeps_its_lock(service: &str) {
        let (server, child) = terminate_after_a_disconnect(service).await;
        server.set(HANG_KEY, "").await;
        let token = server.get("lock:order:7").await;
        child.wait_for_line("request_unfinished").await;
        child.wait(PATIENCE).await;
        assert_left_to_expire(&server, "order:7", &token.unwrap()).await;
    }

    #[tokio::test]
    async fn axum_keeps_the_lock_of_a_request_that_the_exit_cuts_off() {
        assert_unfinished_request_keeps_its_lock("axum").await;
    }

    #[tokio::test]
    async fn actix_keeps_the_lock_of_a_request_that_the_exit_cuts_off() {
        assert_unfinished_request_keeps_its_lock("actix").await;
    }

    #[tokio::test]
    async fn tonic_keeps_the_lock_of_a_request_that_the_exit_cuts_off() {
        assert_unfinished_request_keeps_its_lock("tonic").await;
    }

    #[tokio::test]
    async fn actix_recipe_responds_to_a_running_request_and_rejects_a_waiter_and_a_new_one() {
        let (server, child) = start("actix").await;
        let address = address_of(&child).await;
        let running = tokio::spawn(post(address, "1"));
        child.wait_for_line("paying 7").await;
        let waiter = tokio::spawn(post(address, "3"));
        child.wait_for_line("requested by call 3").await;
        child.terminate();
        child.wait_for_line(SHUTTING_DOWN).await;
        assert_eq!(waiter.await.unwrap().0, 503);
        let rejected = crate::frameworks::send(address, "POST", "/2/8", "").await;
        assert_eq!(rejected.0, 503);
        server.set(FINISH_KEY, "").await;
        assert_eq!(running.await.unwrap(), (200, "paid 7".to_owned()));
        assert_exits_without_keys(&server, &child).await;
        assert!(!child.lines().iter().any(|line| line.contains("paying 8")));
    }

    /// Negative control: the workers' runtimes end before `shutdown` is called.
    #[tokio::test]
    async fn actix_warns_about_a_moved_request_if_shutdown_comes_too_late() {
        let (server, child) = terminate_after_a_disconnect("actix with a late shutdown").await;
        child.wait_for_line("request_unfinished").await;
        assert!(child.wait(PATIENCE).await.success());
        assert_eq!(server.keys("lock:*").await, ["lock:order:7"]);
        assert!(
            !child
                .lines()
                .iter()
                .any(|line| line.contains("taken from stock"))
        );
    }
}

/// `LockManager::shutdown` leaves no keys and returns within its timeout (guarantees 3 and 5).
mod manager_shutdown {
    use lock_runtime::OnDrop;

    use super::*;

    #[redis_lock(key = "job:<n>", ttl = "60s", manager = locks, on_cancel = release)]
    async fn job(
        locks: &LockManager,
        n: u32,
        started: &tokio::sync::Semaphore,
    ) -> Result<(), LockError> {
        started.add_permits(1);
        std::future::pending().await
    }

    async fn assert_aborted_tasks_leave_no_keys() {
        let (server, managers) = both().await;
        for locks in &managers {
            let started = std::sync::Arc::new(tokio::sync::Semaphore::new(0));
            let mut jobs = Vec::new();
            for n in 0..20 {
                let locks = locks.clone();
                let started = started.clone();
                jobs.push(tokio::spawn(async move { job(&locks, n, &started).await }));
            }
            drop(started.acquire_many(20).await.unwrap());
            jobs.iter().for_each(tokio::task::JoinHandle::abort);
            locks
                .shutdown(PATIENCE)
                .await
                .expect("all guards should be dropped in time");
            assert_eq!(server.keys("lock:*").await, Vec::<String>::new());
            assert_eq!(locks.snapshot().held, [] as [lock_runtime::HeldLock; 0]);
        }
    }

    #[tokio::test]
    async fn shutdown_waits_for_guards_of_aborted_tasks() {
        for _ in 0..5 {
            assert_aborted_tasks_leave_no_keys().await;
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
    async fn shutdown_waits_for_aborted_tasks_on_other_threads() {
        for _ in 0..5 {
            assert_aborted_tasks_leave_no_keys().await;
        }
    }

    fn is_shutdown_error(error: &LockError) -> bool {
        error
            .store_error()
            .is_some_and(|cause| cause.kind() == StoreErrorKind::ShutDown)
    }

    /// Waiters fail without first reaching the queue head or the end of their `wait` (guarantee 4).
    #[tokio::test]
    async fn shutdown_fails_all_waiters_immediately() {
        let (server, managers) = both().await;
        for locks in &managers {
            let held = hold(locks.lock("order:1", TTL)).await;
            let mut waiters = Vec::new();
            for _ in 0..3 {
                waiters.push(tokio::spawn(
                    locks
                        .lock("order:1", TTL)
                        .wait(TTL)
                        .acquire(OnDrop::Release),
                ));
            }
            eventually("three calls are waiting", PATIENCE, async || {
                locks.snapshot().waiting.len() == 3
            })
            .await;
            let began = Instant::now();
            let shutdown = tokio::spawn({
                let locks = locks.clone();
                async move { locks.shutdown(PATIENCE).await }
            });
            for waiter in waiters {
                let error = waiter.await.unwrap().unwrap_err();
                assert!(is_shutdown_error(&error), "{error}");
            }
            let error = locks
                .lock("order:2", TTL)
                .acquire(OnDrop::Release)
                .await
                .unwrap_err();
            assert!(is_shutdown_error(&error), "{error}");
            assert!(began.elapsed() < TTL / 2);
            assert!(
                !shutdown.is_finished(),
                "shutdown should wait for the held lock"
            );
            held.release().await;
            shutdown.await.unwrap().unwrap();
        }
        assert_eq!(server.keys("*").await, Vec::<String>::new());
    }

    /// The error lists each held lock, and how long its key can remain (guarantee 4).
    #[tokio::test]
    async fn shutdown_error_lists_locks_still_held() {
        let (server, managers) = both().await;
        for locks in &managers {
            let started = tokio::sync::Semaphore::new(0);
            let mut running = Box::pin(job(locks, 7, &started));
            while started.available_permits() == 0 {
                assert!(poll_once(running.as_mut()).is_pending());
                tests::clock::sleep(Duration::from_millis(1)).await;
            }
            let unfinished = locks.shutdown(Duration::from_millis(20)).await.unwrap_err();
            assert_eq!((unfinished.held.len(), unfinished.releases), (1, 0));
            let held = &unfinished.held[0];
            assert_eq!((&*held.keys[0], held.template), ("lock:job:7", "job:<n>"));
            assert!(
                held.function.ends_with("manager_shutdown::job"),
                "{}",
                held.function
            );
            assert!(
                unfinished.left_for > TTL / 2 && unfinished.left_for <= TTL + TTL / 50,
                "{unfinished}"
            );
            let text = unfinished.to_string();
            assert!(
                text.starts_with("1 lock still held: lock:job:7 by "),
                "{text}"
            );
            drop(running);
            locks.shutdown(PATIENCE).await.unwrap();
        }
        assert_eq!(server.keys("*").await, Vec::<String>::new());
    }

    #[redis_lock(key = "job:<n>", ttl = "2s", hold_after_ok = "60s", manager = locks)]
    async fn once(locks: &LockManager, n: u32) -> Result<(), LockError> {
        Ok(())
    }

    /// Shutdown times out before Redis replies to a release that retains the key for
    /// `hold_after_ok`. The error's `left_for` must include that retention period (guarantee 4).
    #[tokio::test]
    async fn shutdown_error_includes_the_retention_period() {
        let server = RedisServer::start().await;
        let proxy = Proxy::start(server.port());
        let locks = patient().connect(&proxy.url()).await.unwrap();
        once(&locks, 1).await.unwrap();
        proxy.every_where(
            |command| command.is_script_on("lock:job:2"),
            Fault::HoldReply,
        );
        let caller = locks.clone();
        let second = tokio::spawn(async move { once(&caller, 2).await });
        proxy
            .wait_for_where(|command| command.is_script_on("lock:job:2"))
            .await;
        let unfinished = locks.shutdown(Duration::from_millis(20)).await.unwrap_err();
        assert_eq!((unfinished.held.len(), unfinished.releases), (0, 1));
        assert!(unfinished.left_for > TTL / 2, "{unfinished}");
        proxy.clear_faults();
        proxy.release();
        second.await.unwrap().unwrap();
    }
}
