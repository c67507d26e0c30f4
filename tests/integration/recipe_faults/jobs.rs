//! The recipes whose work can be restarted: scheduled jobs, migrations, the leader, rebuilds and
//! caches.

use lock_runtime::LockManager;

use super::harness::Event::{
    CallerLeaves, Error, Hang, Kill, LeaseLost, NestedBusy, NestedDone, Outage, Panic,
};
use super::harness::Verdict::{Lost, Repeated, Reported};
use super::harness::{
    Event, Reply, Verdict, Work, assert_slow_work_runs_once, exceptions, ledger, prepare,
    under_outer_lock, work,
};
use super::{CONSUMERS, ORDERS, RECIPES, assert_documented};

/// Under these events there is no second caller to take over, so the first gets an error.
const WITHOUT_A_SUCCESSOR: [(Event, Verdict); 3] = [
    (NestedBusy, Reported),
    (NestedDone, Reported),
    (Outage, Reported),
];

mod at_most_once {
    use tokio::time::{Instant, sleep, sleep_until};

    use super::*;

    include!("../recipes/at_most_once.rs");

    async fn build_report() -> anyhow::Result<()> {
        Ok(work().await?)
    }

    #[test]
    fn job_starts_at_most_once_within_the_stated_limits() {
        let found = exceptions(Work::Irreversible, async |_| nightly_report().await.into());
        let expected = [
            (CallerLeaves, Lost),
            (Error, Reported),
            (Panic, Reported),
            (Hang, Reported),
            (NestedBusy, Reported),
            (NestedDone, Reported),
            (Outage, Reported),
            (LeaseLost, Repeated),
            (Kill, Lost),
        ];
        assert_eq!(found, expected);
        assert_documented(ORDERS, include_str!("../recipes/at_most_once.rs"));
    }

    #[tokio::test(start_paused = true)]
    async fn hosts_on_one_schedule_run_the_job_once_in_each_period() {
        let (folder, locks) = (tests::temp_dir(), LockManager::in_memory());
        prepare(folder.path(), Event::Duplicate);
        let (midnight, minute) = (Instant::now(), Duration::from_mins(1));
        let host = async |start: u32, clock_skew: u32| {
            sleep(minute * start).await;
            for hour in 1..=4 {
                sleep_until(midnight + minute * (hour * 60 + clock_skew)).await;
                locks.scope(nightly_report()).await.unwrap();
            }
        };
        tokio::join!(host(0, 0), host(20, 1), host(40, 4));
        assert_eq!(ledger().count("finished"), 4);
    }

    #[tokio::test(start_paused = true)]
    async fn job_that_starts_separately_runs_once_beside_a_slow_job() {
        /// Takes longer than the report's key is retained, on the one host that runs it.
        #[redis_lock(key = "job:cleanup", ttl = "1h", hold_at_least = "5m", or_else = skip)]
        async fn slow_job() -> anyhow::Result<()> {
            sleep(Duration::from_mins(20)).await;
            Ok(())
        }

        let (folder, locks) = (tests::temp_dir(), LockManager::in_memory());
        prepare(folder.path(), Event::Duplicate);
        let host = async || {
            let (slow, report) = tokio::join!(slow_job(), nightly_report());
            slow.and(report).unwrap();
        };
        for _ in 0..10 {
            tokio::join!(locks.scope(host()), locks.scope(host()));
            sleep(Duration::from_hours(24)).await;
        }
        assert_eq!(ledger().count("finished"), 10);
    }
}

mod takeover {
    use super::*;

    include!("../recipes/takeover.rs");

    async fn build_report(_day: &str) -> anyhow::Result<()> {
        Ok(work().await?)
    }

    #[test]
    fn another_host_finishes_an_interrupted_job() {
        let found = exceptions(Work::Restartable, async |_| {
            nightly_report("2030-01-31").await.into()
        });
        assert_eq!(found, WITHOUT_A_SUCCESSOR);
        assert_documented(ORDERS, include_str!("../recipes/takeover.rs"));
    }

    #[tokio::test(start_paused = true)]
    async fn job_outlasts_the_ttl() {
        assert_slow_work_runs_once(100, async |_| nightly_report("2030-01-31").await.into()).await;
    }
}

mod migration {
    use super::*;

    include!("../recipes/wait_forever.rs");

    /// Callers that share a value also share the migration tool's own lock.
    #[derive(Default)]
    struct Database(tokio::sync::Mutex<()>);

    impl Database {
        async fn apply_migrations(&self) -> anyhow::Result<()> {
            let _guard = self.0.lock().await;
            if !ledger().has("finished") {
                work().await?;
            }
            Ok(())
        }
    }

    #[test]
    fn another_instance_finishes_a_migration_unless_it_hangs() {
        let database = Database::default();
        let found = exceptions(Work::Restartable, async |_| migrate(&database).await.into());
        assert_eq!(found[0], (Hang, Lost));
        assert_eq!(found[1..], WITHOUT_A_SUCCESSOR);
    }

    #[tokio::test(start_paused = true)]
    async fn migration_outlasts_the_ttl() {
        assert_slow_work_runs_once(100, async |_| migrate(&Database::default()).await.into()).await;
    }

    #[test]
    fn only_a_lost_lease_needs_the_lock_of_the_migration_tool() {
        let mut found = exceptions(Work::Restartable, async |_| {
            migrate(&Database::default()).await.into()
        });
        found.retain(|(_, verdict)| *verdict == Repeated);
        assert_eq!(found, [(LeaseLost, Repeated)]);
    }

    #[tokio::test(start_paused = true)]
    async fn lost_lease_does_not_interrupt_a_migration() {
        let (folder, locks) = (tests::temp_dir(), LockManager::in_memory());
        prepare(folder.path(), LeaseLost);
        let (database, faults) = (Database::default(), locks.faults().unwrap());
        let call = locks.scope(migrate(&database));
        let call = faults.take_away_after("migrations", Duration::from_secs(1), call);
        call.await.unwrap();
        assert!(ledger().has("finished"));
    }
}

mod leader {
    use std::future::pending;

    use tokio::sync::Notify;

    use super::*;

    include!("../recipes/leader.rs");

    /// A candidate that is notified once it has led and no work is left.
    #[derive(Default)]
    struct Node(Notify);

    impl Node {
        async fn do_one_step(&self) -> anyhow::Result<()> {
            if !ledger().has("finished") {
                work().await?;
            }
            self.0.notify_one();
            pending().await
        }

        async fn until_idle(&self, run: impl Future) -> Reply {
            tokio::select! {
                _ = run => Reply::Failed,
                () = self.0.notified() => Reply::Done,
            }
        }
    }

    #[test]
    fn one_leader_finishes_the_step_under_every_event() {
        let found = exceptions(Work::Restartable, async |_| {
            let node = Arc::<Node>::default();
            node.until_idle(run_node(node.clone(), CancellationToken::new()))
                .await
        });
        assert_eq!(found, []);
        assert_documented(CONSUMERS, include_str!("../recipes/leader.rs"));
    }

    #[tokio::test(start_paused = true)]
    async fn step_outlasts_the_ttl() {
        assert_slow_work_runs_once(25, async |_| {
            let node = Arc::<Node>::default();
            node.until_idle(run_node(node.clone(), CancellationToken::new()))
                .await
        })
        .await;
    }

    #[tokio::test(start_paused = true)]
    async fn candidate_waits_without_an_error() {
        let (locks, hour) = (LockManager::in_memory(), Duration::from_hours(1));
        locks
            .faults()
            .unwrap()
            .give_to("leader", "another", hour * 2);
        let call = lead(Arc::default(), CancellationToken::new());
        assert!(timeout(hour, locks.scope(call)).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn node_pauses_after_a_failure() {
        let (folder, locks) = (tests::temp_dir(), LockManager::in_memory());
        prepare(folder.path(), Error);
        timeout(
            Duration::from_millis(100),
            locks.scope(run_node(Arc::default(), CancellationToken::new())),
        )
        .await
        .unwrap_err();
        assert_eq!(ledger().count("called"), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn node_leads_again_after_a_panic() {
        let (folder, locks) = (tests::temp_dir(), LockManager::in_memory());
        prepare(folder.path(), Panic);
        let node = Arc::<Node>::default();
        let reply = node
            .until_idle(locks.scope(run_node(node.clone(), CancellationToken::new())))
            .await;
        assert_eq!((reply, ledger().count("called")), (Reply::Done, 2));
    }

    mod control {
        use super::{Hang, Lost, Node, Work, exceptions};

        include!("controls/leader.rs");

        impl Node {
            async fn do_leader_work(&self) {
                while self.do_one_step().await.is_err() {}
            }
        }

        #[test]
        fn hung_leader_without_a_timeout_leads_forever() {
            let found = exceptions(Work::Restartable, async |_| {
                let node = Node::default();
                node.until_idle(run_node(&node)).await
            });
            assert_eq!(found, [(Hang, Lost)]);
        }
    }
}

/// The leader recipe with a cursor, which it loads as the manual advises.
mod leader_with_a_cursor {
    use std::cell::RefCell;
    use std::time::Duration;

    use lock_runtime::redis_lock;
    use tokio::time::{sleep, timeout};

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Sends one of 60 events each second, and fails when it reaches `end`.
    #[redis_lock(key = "leader", ttl = "10s", renew, max_hold = Duration::MAX, wait = Duration::MAX, on_lost = cancel)]
    async fn lead(
        sent: &RefCell<Vec<usize>>,
        load_time: Duration,
        end: usize,
    ) -> anyhow::Result<()> {
        let load_cursor = async {
            sleep(load_time).await;
            sent.borrow().len()
        };
        for event in timeout(SECOND * 30, load_cursor).await?..end {
            sleep(SECOND).await;
            sent.borrow_mut().push(event);
        }
        anyhow::bail!("the node has stopped")
    }

    #[tokio::test(start_paused = true)]
    async fn successor_continues_at_the_cursor_even_after_a_hung_load() {
        let (sent, locks) = (RefCell::default(), LockManager::in_memory());
        let node = async |start: u32, load_time, end| {
            sleep(SECOND * start).await;
            locks.scope(lead(&sent, load_time, end)).await.unwrap_err();
        };
        let nodes = async {
            tokio::join!(
                node(0, SECOND * 5, 50),
                node(1, Duration::MAX, 60),
                node(2, SECOND, 60)
            )
        };
        timeout(SECOND * 3600, nodes).await.unwrap();
        assert_eq!(sent.take(), (0..60).collect::<Vec<_>>());
    }
}

mod rebuild {
    use std::cell::Cell;
    use std::time::Duration;

    use futures_util::future::try_join_all;

    use super::*;

    include!("../recipes/one_queued.rs");

    struct Site {
        id: u64,
        version: Cell<u64>,
    }

    impl Site {
        fn new(id: u64) -> Self {
            Self {
                id,
                version: 0.into(),
            }
        }

        async fn increment_version(&self) -> anyhow::Result<u64> {
            self.version.set(self.version.get() + 1);
            self.version().await
        }

        async fn version(&self) -> anyhow::Result<u64> {
            Ok(self.version.get())
        }

        async fn built_version(&self) -> anyhow::Result<u64> {
            let is_built = |version: &u64| ledger().has(&format!("built {} {version}", self.id));
            Ok((1..=self.version.get()).rfind(is_built).unwrap_or(0))
        }

        async fn set_built_version(&self, version: u64) -> anyhow::Result<()> {
            ledger().record(&format!("built {} {version}", self.id));
            Ok(())
        }

        async fn rebuild(&self) -> anyhow::Result<()> {
            ledger().record(&format!("rebuilding {}", self.id));
            Ok(work().await?)
        }
    }

    /// Both callers request version 1.
    #[test]
    fn next_request_finishes_an_interrupted_rebuild() {
        let found = exceptions(Work::Restartable, async |_| {
            request_rebuild(&Site::new(7)).await.into()
        });
        assert_eq!(found, WITHOUT_A_SUCCESSOR);
        assert_documented(RECIPES, include_str!("../recipes/one_queued.rs"));
    }

    #[tokio::test(start_paused = true)]
    async fn rebuild_outlasts_the_ttl() {
        assert_slow_work_runs_once(100, async |_| request_rebuild(&Site::new(7)).await.into())
            .await;
    }

    #[tokio::test(start_paused = true)]
    async fn burst_takes_two_runs_for_each_site() {
        let folder = tests::temp_dir();
        prepare(folder.path(), Event::Duplicate);
        let sites = [1, 2, 3].map(Site::new);
        let request = async |site, number| {
            // All requests arrive within the first run of their site.
            tokio::time::sleep(Duration::from_millis(number)).await;
            request_rebuild(site).await
        };
        let requests = sites
            .iter()
            .flat_map(|site| (0..5).map(move |number| (site, number)));
        let burst = try_join_all(requests.map(|(site, number)| request(site, number)));
        LockManager::in_memory().scope(burst).await.unwrap();
        for site in sites {
            assert_eq!(site.built_version().await.unwrap(), 5);
            assert_eq!(ledger().count(&format!("rebuilding {}", site.id)), 2);
        }
    }
}

mod cache {
    use super::*;

    include!("../recipes/cache.rs");

    #[derive(Clone)]
    struct Cache;

    impl Cache {
        async fn get(&self, id: u64) -> anyhow::Result<Option<String>> {
            let report = format!("report {id}");
            Ok(ledger().has(&report).then_some(report))
        }

        async fn set(&self, _id: u64, report: &str) -> anyhow::Result<()> {
            ledger().record(report);
            Ok(())
        }
    }

    async fn build_report(id: u64) -> anyhow::Result<String> {
        work().await?;
        Ok(format!("report {id}"))
    }

    #[test]
    fn one_caller_fills_the_cache() {
        let found = exceptions(Work::Restartable, async |_| report(&Cache, 7).await.into());
        assert_eq!(found, WITHOUT_A_SUCCESSOR);
        assert_documented(RECIPES, include_str!("../recipes/cache.rs"));
    }

    #[tokio::test(start_paused = true)]
    async fn hit_needs_no_redis() {
        let (folder, locks) = (tests::temp_dir(), LockManager::in_memory());
        prepare(folder.path(), Outage);
        locks.scope(report(&Cache, 7)).await.unwrap();
        locks.faults().unwrap().go_down();
        assert_eq!(locks.scope(report(&Cache, 7)).await.unwrap(), "report 7");
    }
}

mod best_effort {
    use std::time::Duration;

    use super::*;

    include!("../recipes/best_effort.rs");

    async fn refresh(id: u64) -> anyhow::Result<u64> {
        Ok(id)
    }

    #[tokio::test(start_paused = true)]
    async fn only_an_outage_runs_the_work_without_the_lock() {
        let locks = LockManager::in_memory();
        let faults = locks.faults().unwrap();
        let scenario = async || {
            faults.give_to("cache:7", "another", Duration::from_secs(30));
            refresh_best_effort(7).await.unwrap_err();
            faults.go_down();
            assert_eq!(refresh_best_effort(7).await.unwrap(), 7);
            faults.recover();
        };
        locks.scope(scenario()).await;
        locks.scope(under_outer_lock(scenario())).await;
    }
}
