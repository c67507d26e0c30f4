//! A process passes a lock among its own callers for one turn, and then to the next process
//! (guarantee 10).

use lock_runtime::LockRequest;

use super::*;

const CALLERS: usize = 7;

/// Queues callers in `N` processes, and gives each body this time on a slow clock. Returns the
/// process and the fencing token of each body.
async fn bodies<const N: usize>(
    kind: fn(LockRequest) -> LockRequest,
    body_ms: u64,
) -> Vec<(usize, Option<u64>)> {
    let all = Processes::<N>::patient().await;
    let request = |process: usize| kind(all.locks[process].lock("order:1", TTL));
    let held = request(0).acquire(OnDrop::Release).await.unwrap();
    let mut callers = tokio::task::JoinSet::new();
    for process in (0..N).cycle().take(N * CALLERS) {
        let acquire = request(process).wait(TTL).acquire(OnDrop::Release);
        callers.spawn(async move { (process, acquire.await.unwrap()) });
    }
    all.queued(i64::try_from(N - 1).unwrap()).await;
    all.receive_notifications(0).await;
    let _clock = SlowClock::start();
    release(held).await;
    let mut bodies = Vec::new();
    while let Some(taken) = callers.join_next().await {
        let (process, guard) = taken.unwrap();
        all.assert_holder(&guard).await;
        bodies.push((process, guard.fence()));
        tokio::time::advance(Duration::from_millis(body_ms)).await;
        release(guard).await;
    }
    bodies
}

fn processes(bodies: &[(usize, Option<u64>)]) -> Vec<usize> {
    bodies.iter().map(|(process, _)| *process).collect()
}

#[tokio::test]
async fn process_runs_three_bodies_in_its_turn() {
    let bodies = bodies::<2>(|request| request, 20).await;
    assert_eq!(
        processes(&bodies),
        [1, 1, 1, 0, 0, 0, 1, 1, 1, 0, 0, 0, 1, 0]
    );
}

#[tokio::test]
async fn process_runs_one_long_body_in_its_turn() {
    let bodies = bodies::<2>(|request| request, 120).await;
    assert_eq!(processes(&bodies), [1, 0].repeat(CALLERS));
}

/// Otherwise a quiet process with a short `wait` would fail more often than among locks that poll.
#[tokio::test]
async fn turns_are_shorter_if_many_processes_wait() {
    let of_five = processes(&bodies::<5>(|request| request, 20).await);
    let of_seven = processes(&bodies::<7>(|request| request, 20).await);
    for (order, processes, bodies) in [(of_five, 5, 2), (of_seven, 7, 1)] {
        // In the last round, fewer processes wait.
        let turns = order.chunk_by(PartialEq::eq).take(2 * processes);
        let lengths: Vec<_> = turns.map(<[usize]>::len).collect();
        assert_eq!(lengths, vec![bodies; 2 * processes], "{order:?}");
    }
}

/// Guarantee 15.
#[tokio::test]
async fn fenced_callers_take_turns_and_get_increasing_fencing_tokens() {
    let bodies = bodies::<2>(LockRequest::fenced, 20).await;
    assert_eq!(
        processes(&bodies),
        [1, 1, 1, 0, 0, 0, 1, 1, 1, 0, 0, 0, 1, 0]
    );
    let fences = bodies.iter().map(|(_, fence)| fence.unwrap());
    assert!(
        fences.is_sorted_by(|earlier, later| earlier < later),
        "{bodies:?}"
    );
}
