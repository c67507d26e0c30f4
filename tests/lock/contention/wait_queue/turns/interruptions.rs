//! What can happen between a release that passes the turn on and the next caller's request
//! (guarantees 1, 3 and 10).

use super::*;

const PATHS: [Path; 3] = [Path::DroppedGuard, Path::Cart, Path::DroppedCart];

/// Releases within the turn, and holds the next caller's request back.
async fn pause_after_the_release(path: Path) -> Backlog {
    let (backlog, guard) = Backlog::start(path).await;
    backlog.pass(Duration::ZERO).await;
    let is_in_turn =
        |command: &tests::proxy::Command| command.words().contains(&"skips_queue".into());
    let proxy = &backlog.all.proxies[0];
    proxy.take_commands();
    proxy.next_where(is_in_turn, Fault::HoldRequest);
    path.end(guard).await;
    proxy.wait_for_where(is_in_turn).await;
    let is_free = async || !backlog.all.server.exists(KEY).await;
    eventually("the key is free", PATIENCE, is_free).await;
    backlog
}

impl Backlog {
    /// Checks that every remaining caller is served, and that nothing is left in Redis.
    async fn finish(mut self) {
        while !self.callers.is_empty() {
            let (_, guard) = self.next().await;
            self.all.assert_holder(&guard).await;
            release(guard).await;
        }
        self.all.wait_until_empty().await;
    }

    /// Returns the second process's guard, which must not need its periodic request.
    async fn taken_by_the_waiter(&mut self) -> LockGuard {
        let began = tokio::time::Instant::now();
        let (process, guard) = self.next().await;
        assert_eq!(process, 1, "{:?}", self.path);
        assert!(began.elapsed() < BEFORE_FALLBACK_POLL);
        guard
    }
}

#[test]
fn waiter_takes_the_key_from_a_paused_process() {
    on_paths(&PATHS, async |path| {
        let mut backlog = pause_after_the_release(path).await;
        let guard = backlog.taken_by_the_waiter().await;
        backlog.all.proxies[0].pass();
        backlog.pass(Duration::ZERO).await;
        backlog.all.assert_holder(&guard).await;
        release(guard).await;
        backlog.finish().await;
    });
}

#[test]
fn waiter_takes_the_key_from_a_killed_process() {
    on_paths(&PATHS, async |path| {
        let mut backlog = pause_after_the_release(path).await;
        backlog.all.proxies[0].black_hole();
        release(backlog.taken_by_the_waiter().await).await;
        backlog.all.wait_until_empty().await;
    });
}

#[test]
fn request_of_a_cancelled_caller_leaves_nothing_behind() {
    on_paths(&PATHS, async |path| {
        let mut backlog = pause_after_the_release(path).await;
        backlog.callers.shutdown().await;
        backlog.all.proxies[0].pass();
        backlog.call(2, backlog.all.locks[2].lock("order:1", TTL).wait(WAIT));
        backlog.finish().await;
    });
}

/// In an overload, callers keep leaving during their hand-offs. A new turn each time would starve
/// the other processes.
#[test]
fn caller_that_replaces_an_abandoned_hand_off_begins_no_turn() {
    on_paths(&[Path::HandOff, Path::Fenced], async |path| {
        let (mut backlog, guard) = Backlog::start(path).await;
        // A process uses the queue for its requests only if Redis has refused it lately.
        backlog.pass(BODY * 4).await;
        path.end(guard).await;
        let (_, guard) = backlog.next().await;
        // This caller queues with the release. Otherwise a grant after a free window would find no
        // waiter, and begin no turn.
        let second = backlog.all.locks[1].lock("order:1", TTL).wait(WAIT * 3);
        backlog.call(1, second);
        backlog.pass(BODY).await;
        release(guard).await;
        let (process, guard) = backlog.next().await;
        assert_eq!(process, 0, "{path:?}");
        backlog.pass(Duration::ZERO).await;

        let proxy = &backlog.all.proxies[0];
        proxy.take_commands();
        proxy.replies(Flow::Hold);
        let ending = tokio::spawn(path.end(guard));
        proxy.wait_for_where(|it| it.is_script_on(KEY)).await;
        backlog.handles[2].abort();
        assert!(backlog.callers.join_next().await.unwrap().is_err());
        // The next caller's request overtakes the cleanup.
        let is_cleanup = |command: &tests::proxy::Command| {
            command.words().contains(&"release".into())
                && !command.words().contains(&"token".into())
        };
        proxy.next_where(is_cleanup, Fault::HoldRequest);
        proxy.replies(Flow::Pass);
        ending.await.unwrap();
        let (process, guard) = backlog.next().await;
        assert_eq!(process, 0, "{path:?}");
        assert_eq!(backlog.bodies_in_the_turn(guard).await, 1, "{path:?}");
    });
}

#[tokio::test]
async fn caller_that_finds_the_key_taken_joins_the_queue() {
    let backlog = pause_after_the_release(Path::DroppedGuard).await;
    backlog.all.server.set_px(KEY, "an outsider", 60_000).await;
    backlog.all.proxies[0].pass();
    backlog.all.queued(2).await;
    assert!(backlog.all.server.del(KEY).await);
    backlog.finish().await;
}

/// Each runtime has its own connection, so a request can overtake the release before it.
#[tokio::test]
async fn callers_on_other_runtimes_exclude_each_other_and_are_served() {
    let two = Processes::<2>::patient().await;
    let history = std::sync::Arc::new(History::new());
    let mut threads = JoinSet::new();
    for (caller, process) in [0, 0, 0, 1, 1].into_iter().enumerate() {
        let (locks, history) = (two.locks[process].clone(), history.clone());
        let calls = async move {
            for path in PATHS.into_iter().cycle().skip(caller).take(30) {
                let request = path.request(&locks, caller).wait(PATIENCE * 3);
                let guard = hold(request).await;
                let until = Instant::now() + guard.remaining();
                let section = history.enter(KEY, until, guard.token(), None);
                tokio::time::sleep(Duration::from_millis(1)).await;
                drop(section);
                path.end(guard).await;
            }
        };
        threads.spawn_blocking(|| runtime().block_on(calls));
    }
    threads.join_all().await;
    history.assert_clean();
    two.wait_until_empty().await;
}
