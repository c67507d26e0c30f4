//! Tests of the harness's checker in `bystanders.rs`, which finds calls that were rejected or
//! delayed without a conflicting holder. The checker must accept the rejections and delays that the
//! wait queue causes by design, and report all others.

use std::time::Duration;

use lock_runtime::{LockManager, OnDrop};
use tests::bystanders::{Harm, MARGIN, check};
use tests::call_log::{Call, CallHistory, CallLog, Outcome};
use tests::history::Mode;
use tests::locks::hold;
use tests::temp_dir;

const LONGEST_IDLE: Duration = Duration::from_millis(1300);

fn ms(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds)
}

/// Returns a record of an exclusive call that starts at `called` and gets its outcome at `decided`,
/// in milliseconds. Each letter of `keys` is one key. `called` is also used as the manager id, so
/// calls with different start times belong to different managers.
fn call(keys: &str, called: u64, decided: u64, outcome: Outcome) -> Call {
    Call {
        manager: called,
        keys: keys.chars().map(String::from).collect(),
        mode: Mode::Exclusive,
        wait: ms(decided - called),
        called: ms(called),
        decided: ms(decided),
        ended: ms(decided),
        outcome,
    }
}

fn holder(keys: &str, from: u64, to: u64) -> Call {
    Call {
        ended: ms(to),
        ..call(keys, from, from, Outcome::Granted)
    }
}

fn waiter(keys: &str, from: u64, to: u64) -> Call {
    call(keys, from, to, Outcome::Abandoned)
}

fn refused(keys: &str, at: u64) -> Call {
    call(keys, at, at, Outcome::Refused)
}

fn reader(call: Call) -> Call {
    Call {
        mode: Mode::Shared,
        ..call
    }
}

fn permit(call: Call) -> Call {
    Call {
        mode: Mode::Permits(2),
        ..call
    }
}

fn harms(calls: &[Call]) -> Vec<Harm> {
    let history = CallHistory {
        calls: calls.to_vec(),
        disturbances: Vec::new(),
    };
    check(&history, LONGEST_IDLE)
        .findings
        .iter()
        .map(|finding| finding.harm)
        .collect()
}

#[test]
fn checker_reports_a_rejected_call_if_none_of_its_keys_is_held() {
    assert_eq!(harms(&[holder("a", 0, 2000), refused("ab", 1000)]), []);
    assert_eq!(
        harms(&[holder("a", 0, 2000), refused("b", 1000)]),
        [Harm::Refused]
    );
}

#[test]
fn checker_reports_a_rejection_before_the_lock_is_acquired_or_long_after_release() {
    assert_eq!(harms(&[holder("a", 0, 1000), refused("a", 1200)]), []);
    assert_eq!(
        harms(&[holder("a", 0, 1000), refused("a", 1400)]),
        [Harm::Refused]
    );
    assert_eq!(
        harms(&[refused("a", 1000), holder("a", 1001, 2000)]),
        [Harm::Refused]
    );
}

#[test]
fn checker_reports_a_waiter_that_times_out_while_the_lock_is_free() {
    let timed_out = call("a", 100, 1000, Outcome::Refused);
    assert_eq!(harms(&[holder("a", 0, 900), timed_out.clone()]), []);
    assert_eq!(harms(&[holder("a", 0, 200), timed_out]), [Harm::Refused]);
}

#[test]
fn checker_reports_a_rejected_call_that_could_have_shared_the_lock() {
    assert_eq!(
        harms(&[reader(holder("a", 0, 2000)), refused("a", 1000)]),
        []
    );
    assert_eq!(
        harms(&[reader(holder("a", 0, 2000)), reader(refused("a", 1000))]),
        [Harm::Refused]
    );
    let first = permit(holder("a", 0, 2000));
    assert_eq!(
        harms(&[
            first.clone(),
            permit(holder("a", 1, 2000)),
            permit(refused("a", 1000))
        ]),
        []
    );
    assert_eq!(harms(&[first, permit(refused("a", 1000))]), [Harm::Refused]);
}

#[test]
fn checker_accepts_a_rejection_behind_a_waiter_only_if_that_waiter_gets_the_lock() {
    assert_eq!(
        harms(&[call("a", 0, 1000, Outcome::Granted), refused("a", 500)]),
        []
    );
    assert_eq!(
        harms(&[call("a", 0, 1000, Outcome::Refused), refused("a", 500)]),
        [Harm::Refused; 2]
    );
}

#[test]
fn checker_accepts_the_rejection_of_a_reader_while_a_writer_waits() {
    let reading = reader(holder("a", 0, 5000));
    let writer = waiter("a", 1000, 2000);
    assert_eq!(
        harms(&[reading.clone(), writer.clone(), reader(refused("a", 1500))]),
        []
    );
    assert_eq!(
        harms(&[reading, writer, reader(refused("a", 2500))]),
        [Harm::Refused]
    );
}

#[test]
fn checker_reports_a_reader_rejected_after_its_own_process_cancelled_the_waiting_writer() {
    let reading = reader(holder("a", 0, 5000));
    let writer = waiter("a", 1000, 2000);
    let other_process = reader(refused("a", 2001));
    let same_process = Call {
        manager: writer.manager,
        ..other_process.clone()
    };
    assert_eq!(harms(&[reading.clone(), writer.clone(), other_process]), []);
    assert_eq!(harms(&[reading, writer, same_process]), [Harm::Refused]);
}

#[test]
fn checker_reports_a_free_key_reserved_by_a_blocked_multi_key_waiter() {
    for bystander in [refused("b", 1500), reader(refused("b", 1500))] {
        assert_eq!(
            harms(&[holder("a", 0, 9000), waiter("ab", 1000, 8000), bystander]),
            [Harm::Refused]
        );
    }
}

#[test]
fn checker_reports_a_call_that_waits_too_long_for_a_free_lock() {
    assert_eq!(
        harms(&[
            holder("a", 0, 3000),
            call("a", 1000, 4200, Outcome::Granted)
        ]),
        []
    );
    let late = harms(&[
        holder("a", 0, 3000),
        call("a", 1000, 5000, Outcome::Granted),
    ]);
    assert_eq!(late, [Harm::Delayed(ms(1700))]);
}

#[test]
fn checker_reports_a_delay_only_while_all_of_the_callers_keys_are_free() {
    assert_eq!(harms(&[holder("a", 0, 9000), waiter("ab", 1000, 8000)]), []);
    let behind_it = harms(&[
        holder("a", 0, 9000),
        waiter("ab", 1000, 8000),
        waiter("b", 2000, 4000),
    ]);
    assert_eq!(behind_it, [Harm::Delayed(ms(2000))]);
}

#[test]
fn checker_ignores_calls_during_and_just_after_faults() {
    let calls = vec![
        waiter("a", 1000, 5000),
        refused("b", 2500),
        refused("b", 5000),
        refused("b", 5500),
    ];
    let history = CallHistory {
        calls,
        disturbances: vec![ms(3000)..ms(4000), ms(2000)..ms(3000)],
    };
    let verdict = check(&history, LONGEST_IDLE);
    let harmed: Vec<_> = verdict
        .findings
        .iter()
        .map(|finding| finding.call.called)
        .collect();
    assert_eq!(harmed, [ms(5500)]);
    assert_eq!(verdict.refusals, 1);
}

#[test]
fn checker_ignores_a_rejection_just_after_an_unusually_slow_call() {
    let attempt = |decided| Call {
        wait: Duration::ZERO,
        ..call("a", 1000, decided, Outcome::Granted)
    };
    assert_eq!(harms(&[attempt(1100), refused("b", 1300)]), [Harm::Refused]);
    assert_eq!(harms(&[attempt(1200), refused("b", 1300)]), []);
    assert_eq!(harms(&[attempt(1200), refused("b", 2000)]), [Harm::Refused]);
    assert_eq!(harms(&[attempt(1500), refused("b", 2000)]), []);
}

#[tokio::test]
async fn call_log_file_records_granted_rejected_and_abandoned_calls() {
    let directory = temp_dir();
    let path = directory.path().join("calls");
    let log = CallLog::open(&path, 7);
    let locks = LockManager::in_memory();
    let begin = || log.begin(&["a".to_owned(), "b".to_owned()], Mode::Permits(2), ms(5));

    let granted = begin();
    let _guard = hold(locks.lock("a", ms(60_000))).await;
    granted.granted();
    begin().failed(
        &locks
            .lock("a", ms(60_000))
            .acquire(OnDrop::Release)
            .await
            .unwrap_err(),
    );
    drop(begin());
    log.disturbed(ms(1));

    let history = CallHistory::load(&path);
    let outcomes: Vec<_> = history.calls.iter().map(|call| call.outcome).collect();
    assert_eq!(
        outcomes,
        [Outcome::Granted, Outcome::Refused, Outcome::Abandoned]
    );
    let unfinished = &history.calls[0];
    assert_eq!(
        (unfinished.manager, unfinished.mode, unfinished.wait),
        (7, Mode::Permits(2), ms(5))
    );
    assert_eq!(unfinished.keys, ["a", "b"]);
    assert_eq!(history.disturbances[0], ms(1)..unfinished.ended);
}

#[tokio::test]
async fn stall_at_the_end_of_a_workload_is_recorded() {
    let directory = temp_dir();
    let path = directory.path().join("calls");
    let log = CallLog::open(&path, 0);
    tokio::select! {
        biased;
        () = log.watch_for_stalls(|| async { true }) => {}
        () = async { std::thread::sleep(MARGIN) } => {}
    }
    let stalls = CallHistory::load(&path).disturbances;
    std::assert_matches!(&stalls[..], [stall] if stall.end >= stall.start + MARGIN,
        "{stalls:?}"
    );
}
