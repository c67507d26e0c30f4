//! Callers in the queues of their keys, in paused time. Each test plays the store.

use std::future::pending;
use std::time::Duration;

use tokio::time::sleep;

use super::*;
use crate::backend::tests::wanted_lease;
use crate::queue::unsettled::{DeadToken, InFlightRelease};

const PATIENCE: Duration = Duration::from_secs(1);
const MS: Duration = Duration::from_millis(1);
const WAITS: Wait = Wait::Until(None);

type Entered = Result<Positions, (usize, Refused)>;

/// The queues of one process among others.
struct Process(Arc<LocalQueue>);

impl Process {
    fn new() -> Self {
        Self(Arc::new(LocalQueue::new(PATIENCE, true, Box::new(|_| Some(Box::pin(pending()))))))
    }

    async fn come(&self, keys: &[&str], mode: Mode, wait: Wait, kept: Option<KeptPositions>) -> Entered {
        let keys: Vec<Arc<str>> = keys.iter().map(|key| Arc::from(*key)).collect();
        let (may_ask_alongside, kept) = (kept.is_none(), kept.map(Box::new));
        let (wanted, since) = (lease(), Instant::now());
        let arrival =
            Arrival { keys: &keys, mode, may_ask_alongside, wait, wanted: Some(&wanted), since, kept };
        Positions::enter(&self.0, arrival).await
    }

    async fn enter(&self, keys: &[&str], wait: Wait) -> Entered {
        self.come(keys, Mode::Exclusive, wait, None).await
    }

    /// Comes, and may ask.
    fn head(&self, keys: &[&str]) -> Positions {
        at_once(self.enter(keys, WAITS)).unwrap()
    }
}

/// None if it has to wait.
fn at_once(entering: impl Future<Output = Entered>) -> Option<Positions> {
    entering.now_or_never().map(|entered| entered.unwrap_or_else(|_| panic!("refused")))
}

fn lease() -> Arc<LeaseState> {
    Arc::new(wanted_lease(PATIENCE * 60, Mode::Exclusive))
}

async fn grant(head: &Positions, round_trip: Duration) -> Arc<LeaseState> {
    let lease = lease();
    let asked = lease.now();
    sleep(round_trip).await;
    assert!(lease.grant(asked, None));
    head.note_grant(&lease);
    lease
}

/// Promise 10: only one of several keys can have lost its turn without having stopped. It takes it back from one that sleeps.
#[tokio::test(start_paused = true)]
async fn a_caller_of_several_keys_gets_its_turn_back() {
    for (keys, later_sleeps, gets_it) in
        [(&["a", "b"][..], true, true), (&["a", "b"][..], false, false), (&["a"][..], true, false)]
    {
        let process = Process::new();
        let overtaken = process.head(keys);
        sleep(PATIENCE * 2).await;
        let later = process.head(&["a"]);
        if later_sleeps {
            later.note_refusal(0, true, None);
        }
        let back = at_once(process.come(keys, Mode::Exclusive, WAITS, Some(overtaken.leave())));
        assert_eq!(back.is_some(), gets_it, "{keys:?}, {later_sleeps}");
    }
}

/// Promise 10: the holder of what it waits for may want the other key.
#[tokio::test(start_paused = true)]
async fn a_caller_of_several_keys_keeps_only_the_turn_where_it_waits() {
    let process = Process::new();
    let both = process.head(&["a", "b"]);
    both.note_refusal(1, true, None);
    both.asleep(sleep(PATIENCE * 2)).await;
    assert!(at_once(process.enter(&["a"], WAITS)).is_some());
    assert!(at_once(process.enter(&["b"], WAITS)).is_none());
}

/// Promise 5: without a `wait`, the time spent at one key shortens that for the next one.
#[tokio::test(start_paused = true)]
async fn releases_without_an_answer_share_the_patience_of_a_caller_that_does_not_wait() {
    for (wait, for_second) in [(Wait::No, PATIENCE / 2), (WAITS, PATIENCE)] {
        let process = Process::new();
        let (first, second) = (process.head(&["a"]), process.head(&["b"]));
        let _leases = [grant(&first, MS).await, grant(&second, MS).await];
        first.note_release(Instant::now());
        let mut both = pin!(process.enter(&["a", "b"], wait));
        assert!(timeout(PATIENCE * 9 / 10, both.as_mut()).await.is_err());
        let released = Instant::now();
        second.note_release(released);
        assert!(both.await.is_ok());
        assert_eq!(released.elapsed(), for_second);
    }
}

/// Promise 10: after its burst a process lets others in, unless the store keeps their order.
#[tokio::test(start_paused = true)]
async fn a_release_asks_for_the_next_caller_while_the_burst_lasts() {
    let process = Process::new();
    let holder = process.head(&["a"]);
    let _lease = grant(&holder, MS).await;
    assert!(!holder.has_next());
    let mut waiter = pin!(process.enter(&["a"], WAITS));
    assert!(at_once(waiter.as_mut()).is_none());
    assert!(holder.has_next() && holder.next(false).is_some());
    sleep(PATIENCE).await;
    assert!(holder.next(false).is_none() && holder.next(true).is_some());
}

/// Promise 10: others need longer to get in where they poll, or where the store is far away.
#[tokio::test(start_paused = true)]
async fn after_its_burst_a_process_yields_for_as_long_as_others_need() {
    for (is_notified, round_trip, yields) in [(true, 1, 3), (false, 1, 10), (true, 20, 20)] {
        let process = Process::new();
        let holder = process.head(&["a"]);
        holder.note_refusal(0, true, None);
        holder.note_waiting(is_notified);
        let _lease = grant(&holder, MS * round_trip).await;
        sleep(PATIENCE).await;
        drop(holder);
        assert_eq!(process.head(&["a"]).yield_until(1), Some(Instant::now() + MS * yields));
    }
}

/// Promise 10: for a moment, its next callers go straight to that queue.
#[tokio::test(start_paused = true)]
async fn a_process_is_not_alone_after_a_turn_in_the_queue_of_the_store() {
    let head = Process::new().head(&["a"]);
    head.note_turn();
    sleep(MS * 99).await;
    assert!(!head.is_alone());
    sleep(MS).await;
    assert!(head.is_alone());
}

/// Promise 10: only one of them waits at the store. When it gets in, the others ask together.
#[tokio::test(start_paused = true)]
async fn readers_that_are_refused_wait_in_one_turn() {
    let process = Process::new();
    let read = |kept| Box::pin(process.come(&["a"], Mode::Shared, WAITS, kept));
    let readers = [(); 3].map(|()| at_once(read(None)).unwrap());
    assert!(readers.iter().all(Positions::are_alongside));
    let [head, mut second, mut third] = readers.map(|reader| read(Some(reader.leave())));
    let head = at_once(head).unwrap();
    assert!(!head.are_alongside());
    assert!(at_once(&mut second).is_none() && at_once(&mut third).is_none());
    head.note_share(true);
    drop(head);
    assert!([second, third].map(at_once).iter().all(Option::is_some));
}

/// Promise 4: a key that this process is releasing is not busy.
#[tokio::test(start_paused = true)]
async fn a_head_can_wait_for_the_releases_of_all_its_keys() {
    let process = Process::new();
    let head = process.head(&["a", "b"]);
    let mut released = pin!(head.released());
    for release in ["a", "b"].map(|key| InFlightRelease::new(&process.0, &[key.into()])) {
        assert!(released.as_mut().now_or_never().is_none());
        drop(release);
    }
    assert!(released.now_or_never().is_some());
}

/// Promise 5: dead tokens do not pile up at a key that stays in use.
#[tokio::test(start_paused = true)]
async fn a_dead_token_is_named_until_it_is_cleaned_up() {
    let (process, token) = (Process::new(), Arc::<str>::from("dead"));
    let head = process.head(&["a"]);
    let dead = DeadToken::new(&process.0, &["a".into()], &token);
    assert_eq!(head.before_asking().1, [token]);
    drop(dead);
    assert!(head.before_asking().1.is_empty());
}

/// Promise 4: a caller without a `wait` has the head's answer only if that is about its own key.
#[tokio::test(start_paused = true)]
async fn a_refusal_is_shared_at_the_key_that_is_held() {
    let (process, holder) = (Process::new(), Holder::new("of another process", None));
    let head = process.head(&["a", "b"]);
    let mut free = pin!(process.enter(&["a"], Wait::No));
    let mut taken = pin!(process.enter(&["b"], Wait::No));
    assert!(at_once(free.as_mut()).is_none() && at_once(taken.as_mut()).is_none());
    head.note_refusal(1, false, Some(&holder));
    drop(head);
    assert!(at_once(free).is_some());
    assert!(matches!(taken.await, Err((_, Refused::Busy(Some(named)))) if *named == holder));
}

/// Promise 4: a store that is down is down for all. What it says to one caller is that one's.
#[tokio::test(start_paused = true)]
async fn only_a_failure_of_the_connection_is_shared_with_those_who_wait() {
    for kind in [StoreErrorKind::Connection, StoreErrorKind::NotReplicated, StoreErrorKind::Refused] {
        let process = Process::new();
        let head = process.head(&["a"]);
        let mut waiter = pin!(process.enter(&["a"], WAITS));
        assert!(at_once(waiter.as_mut()).is_none());
        head.note_failure(&StoreError::new(kind, "failed"));
        drop(head);
        let is_shared = matches!(waiter.await, Err((_, Refused::Unavailable(_))));
        assert_eq!(is_shared, kind == StoreErrorKind::Connection);
    }
}
