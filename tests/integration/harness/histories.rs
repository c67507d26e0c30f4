//! The history checker accepts valid histories and detects violations of mutual exclusion.

use std::path::Path;
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use tests::history::{History, Mode, Violation};
use tests::process::Process;
use tests::{clock, temp_dir};

use super::SOON;

const MS: Duration = Duration::from_millis(1);

#[test]
fn checker_accepts_a_valid_history() {
    let history = History::new();
    let zero = Instant::now();
    let record = |key: &str, from: u32, to: u32, deadline: u32, fence| {
        let token = format!("{key}{from}");
        history.record(
            key,
            zero + MS * from,
            zero + MS * to,
            zero + MS * deadline,
            &token,
            fence,
        );
    };
    record("a", 20, 30, 40, Some(2));
    record("a", 0, 10, 15, Some(1));
    // A body that locks a different key may overlap the bodies on key "a".
    record("b", 0, 30, 40, Some(1));
    // This body starts exactly when the previous body ends, and outlives its lease.
    record("a", 30, 90, 50, None);
    record("a", 50, 60, 70, Some(3));
    // This body starts after its lease has expired, for example because its process was paused,
    // so its overlap is not a violation.
    record("a", 55, 95, 40, Some(1));
    assert_eq!(history.len(), 6);
    assert_eq!(history.violations(), []);
    history.assert_clean();
}

#[test]
fn checker_detects_overlapping_holders_and_stale_fencing_tokens() {
    let history = History::new();
    let zero = Instant::now();
    let record = |from: u32, to: u32, token: &str, fence| {
        history.record(
            "a",
            zero + MS * from,
            zero + MS * to,
            zero + MS * 100,
            token,
            fence,
        );
    };
    record(0, 50, "long", Some(1));
    record(10, 20, "inside", Some(2));
    // This body overlaps the body "long", but not the more recent body "inside".
    record(30, 40, "also inside", Some(2));
    record(60, 70, "fine", None);
    record(80, 90, "old fence", Some(1));
    let found: Vec<_> = history.violations().iter().map(names).collect();
    assert_eq!(
        found,
        [
            ("overlap", "long".into(), "inside".into()),
            ("overlap", "long".into(), "also inside".into()),
            ("fence", "inside".into(), "also inside".into()),
            ("fence", "inside".into(), "old fence".into()),
        ]
    );
    let shown = history.violations()[0].to_string();
    assert!(
        shown.contains("inside was there from 10000 µs to 20000 µs"),
        "{shown}"
    );
    let panic = std::panic::catch_unwind(|| history_of_one_overlap().assert_clean());
    assert!(panic.is_err());
    assert!(std::panic::catch_unwind(|| History::new().assert_clean()).is_err());
}

fn names(violation: &Violation) -> (&'static str, String, String) {
    let (kind, first, second) = match violation {
        Violation::Overlap { first, second } => ("overlap", first.token.clone(), second),
        Violation::ShortLease { first, second } => ("short lease", first.token.clone(), second),
        Violation::Fence { first, second } => ("fence", first.token.clone(), second),
        Violation::TooManyHolders { others, second } => {
            let others: Vec<_> = others.iter().map(|other| other.token.as_str()).collect();
            ("crowd", others.join(" "), second)
        }
    };
    (kind, first, second.token.clone())
}

#[test]
fn checker_allows_readers_and_permit_holders_to_overlap() {
    let history = History::new();
    let zero = Instant::now();
    let record = |mode, from: u32, to: u32, deadline: u32| {
        let token = format!("{mode}@{from}");
        history.record_as(
            mode,
            "a",
            zero + MS * from,
            zero + MS * to,
            zero + MS * deadline,
            &token,
        );
    };
    record(Mode::Shared, 0, 20, 90);
    record(Mode::Permits(2), 5, 15, 90);
    // Each permit holder is checked against its own limit. Readers have no limit.
    record(Mode::Permits(3), 6, 12, 90);
    record(Mode::Shared, 7, 30, 90);
    // A body stops counting towards the permit limit when it ends or when its lease expires.
    record(Mode::Permits(2), 20, 28, 24);
    record(Mode::Permits(2), 25, 30, 90);
    record(Mode::Exclusive, 30, 40, 90);
    record(Mode::Permits(1), 40, 50, 90);
    record(Mode::Exclusive, 50, 70, 60);
    record(Mode::Shared, 60, 80, 90);
    record(Mode::Exclusive, 80, 90, 90);
    // This body starts after its lease has expired, so its overlap is not a violation.
    record(Mode::Exclusive, 65, 75, 60);
    assert_eq!(history.len(), 12);
    history.assert_clean();
}

#[test]
fn checker_detects_violations_in_every_lock_mode() {
    let zero = Instant::now();
    let found = |intervals: &[(Mode, u32, u32)]| {
        let history = History::new();
        for (number, (mode, from, to)) in intervals.iter().enumerate() {
            let token = number.to_string();
            let start = zero + MS * *from;
            let end = zero + MS * *to;
            history.record_as(*mode, "a", start, end, zero + MS * 100, &token);
        }
        let found: Vec<_> = history.violations().iter().map(names).collect();
        let shown: Vec<_> = history
            .violations()
            .iter()
            .map(ToString::to_string)
            .collect();
        (found, shown.join("\n"))
    };
    let overlap = |first: &str, second: &str| ("overlap", first.to_owned(), second.to_owned());
    let crowd = |others: &str, second: &str| ("crowd", others.to_owned(), second.to_owned());
    let shared = Mode::Shared;
    let permits = Mode::Permits;
    let exclusive = Mode::Exclusive;
    // An exclusive holder conflicts with a holder of any mode, whichever starts first. A reader
    // that starts later does not hide an earlier overlap from the checker.
    assert_eq!(
        found(&[(exclusive, 0, 9), (exclusive, 5, 6)]).0,
        [overlap("0", "1")]
    );
    assert_eq!(
        found(&[(exclusive, 0, 9), (shared, 5, 20)]).0,
        [overlap("0", "1")]
    );
    assert_eq!(
        found(&[(exclusive, 0, 9), (permits(5), 5, 6)]).0,
        [overlap("0", "1")]
    );
    assert_eq!(
        found(&[(shared, 0, 9), (exclusive, 5, 6)]).0,
        [overlap("0", "1")]
    );
    assert_eq!(
        found(&[(permits(5), 0, 9), (exclusive, 5, 6)]).0,
        [overlap("0", "1")]
    );
    let two = [
        (exclusive, 0, 9),
        (shared, 5, 20),
        (shared, 8, 9),
        (exclusive, 10, 11),
    ];
    assert_eq!(
        found(&two).0,
        [overlap("0", "1"), overlap("0", "2"), overlap("1", "3")]
    );
    // Each of these histories has one holder more than the permit limit. Readers count as
    // holders, and if the holders' limits differ, the smaller limit applies.
    assert_eq!(
        found(&[(permits(1), 0, 9), (permits(1), 5, 6)]).0,
        [crowd("0", "1")]
    );
    assert_eq!(
        found(&[(shared, 0, 9), (shared, 1, 9), (permits(2), 5, 6)]).0,
        [crowd("0 1", "2")]
    );
    let three = [
        (shared, 0, 9),
        (permits(5), 1, 9),
        (permits(5), 2, 4),
        (permits(2), 5, 6),
    ];
    let (names, shown) = found(&three);
    assert_eq!(names, [crowd("0 1", "3")]);
    assert!(
        shown.starts_with("a: too many; 0 was there from 0 µs to 9000 µs"),
        "{shown}"
    );
    assert!(
        shown.contains("3 was there from 5000 µs to 6000 µs") && shown.contains("permits:2"),
        "{shown}"
    );
}

/// Other holders may start between the grant of a permit and the start of its body. The history
/// check reports a violation only if no permit was free at any time from the request to that
/// start.
#[test]
fn checker_accepts_a_holder_if_a_permit_was_free_during_its_request() {
    let far = Instant::now() + SOON;
    for (early, late, violations) in [(1, 1, 0), (2, 0, 1), (2, 1, 1), (0, 3, 0)] {
        let history = History::new();
        let enter = |mode, requested| {
            let section = history.enter_as(mode, "a", requested, far, "t");
            thread::sleep(MS);
            section
        };
        let mut inside: Vec<_> = (0..early)
            .map(|_| enter(Mode::Shared, Instant::now()))
            .collect();
        let requested = Instant::now();
        thread::sleep(MS);
        inside.extend((0..late).map(|_| enter(Mode::Shared, Instant::now())));
        drop(enter(Mode::Permits(2), requested));
        assert_eq!(history.violations().len(), violations, "{early} and {late}");
    }
    let history = History::new();
    let reader = history.enter_as(Mode::Shared, "a", far, far, "reader");
    let requested = Instant::now();
    thread::sleep(MS);
    drop(reader);
    thread::sleep(MS);
    let _reader = history.enter_as(Mode::Shared, "a", far, far, "next reader");
    thread::sleep(MS);
    drop(history.enter_as(Mode::Permits(1), "a", requested, far, "in between"));
    history.assert_clean();
}

/// All holders made their requests at the same time, so they could have been admitted in any
/// order. The checker reports a violation only if every order exceeds a permit limit.
#[test]
fn checker_detects_excess_permit_holders_whose_requests_were_simultaneous() {
    let violations = |modes: &[Mode]| {
        let history = History::new();
        let requested = Instant::now();
        let far = Instant::now() + SOON;
        thread::sleep(MS);
        let enter = |mode: &Mode| history.enter_as(*mode, "a", requested, far, "t");
        drop(modes.iter().map(enter).collect::<Vec<_>>());
        history.violations().len()
    };
    let [one, two, three] = [1, 2, 3].map(Mode::Permits);
    assert_eq!(violations(&[two, two]), 0);
    assert_eq!(violations(&[two, two, two]), 1);
    // A reader has no limit and may have been admitted last, so two permit holders and a reader
    // are valid. A third permit holder is still a violation.
    assert_eq!(violations(&[two, two, Mode::Shared]), 0);
    assert_eq!(violations(&[two, two, Mode::Shared, two]), 1);
    // Limits of 1, 2 and 3 are valid together, because the holder with the highest limit may
    // have been admitted last.
    assert_eq!(violations(&[one, two, three]), 0);
    assert_eq!(violations(&[three, three, three, one]), 1);
}

#[test]
fn history_file_preserves_modes_and_keys() {
    let dir = temp_dir();
    let path = dir.path().join("history");
    // The line of an exclusive section omits the mode.
    fs::write(&path, "enter\t1-0\tb\t5\t9\told\t7\t\nleave\t1-0\t6\t\n")
        .expect("failed to write the file");
    let history = History::to_file(&path);
    let now = Instant::now();
    for key in ["a", "b"] {
        drop(history.enter_as(Mode::Exclusive, key, now, now + SOON, "both"));
    }
    let reader = history.enter_as(Mode::Shared, "b", now, now + SOON, "reader");
    drop(history.enter_as(Mode::Permits(1), "b", Instant::now(), now + SOON, "one"));
    drop(history.enter("b", now + SOON, "writer", None));
    drop(reader);
    let all = History::load(&path);
    let intervals = all.intervals();
    let seen: Vec<_> = intervals
        .iter()
        .map(|interval| (interval.key.as_str(), interval.mode, interval.fence))
        .collect();
    assert_eq!(
        seen,
        [
            ("b", Mode::Exclusive, Some(7)),
            ("a", Mode::Exclusive, None),
            ("b", Mode::Exclusive, None),
            ("b", Mode::Shared, None),
            ("b", Mode::Permits(1), None),
            ("b", Mode::Exclusive, None),
        ]
    );
    assert_eq!(
        (intervals[0].start, intervals[0].requested, intervals[0].end),
        (5, 5, 6)
    );
    assert_eq!(
        intervals[4..5],
        history.intervals()[3..4],
        "the file should preserve every field"
    );
    let found: Vec<_> = all.violations().iter().map(names).collect();
    assert_eq!(
        found,
        [
            ("crowd", "reader".into(), "one".into()),
            ("overlap", "reader".into(), "writer".into()),
        ]
    );
}

#[test]
fn loading_a_history_file_skips_a_partially_written_line() {
    let dir = temp_dir();
    let path = dir.path().join("history");
    for (text, intervals) in [
        ("", 0),
        ("enter\t1-0\ta\t5", 0),
        ("enter\t1-0\ta\t5\t9\tone\t7\t\nleave\t1-", 1),
    ] {
        fs::write(&path, text).expect("failed to write the file");
        assert_eq!(History::load(&path).len(), intervals, "{text:?}");
    }
}

#[test]
fn checker_extracts_a_minimal_history_that_reproduces_each_violation() {
    let history = History::new();
    let now = Instant::now();
    let at = |millis| now + MS * millis;
    for n in 0..50 {
        history.record(
            "a",
            at(n * 10),
            at(n * 10 + 5),
            at(n * 10 + 9),
            "fine",
            Some(u64::from(n)),
        );
        history.record_as(
            Mode::Permits(3),
            "b",
            at(n * 10),
            at(n * 10 + 25),
            at(900),
            "fine",
        );
    }
    history.record("a", at(103), at(104), at(109), "overlaps", None);
    history.record("a", at(900), at(901), at(909), "has an old fence", Some(7));
    history.record_as(
        Mode::Permits(3),
        "b",
        at(203),
        at(204),
        at(209),
        "is one too many",
    );
    let violations = history.violations();
    assert_eq!(violations.len(), 3, "{violations:?}");
    let dir = temp_dir();
    for (violation, length) in violations.iter().zip([2, 2, 4]) {
        let part = history.part(violation);
        assert_eq!(part.len(), length, "{violation}");
        let file = dir.path().join("part");
        fs::write(&file, part.to_string()).expect("failed to write the file");
        assert_eq!(
            History::load(&file).violations(),
            std::slice::from_ref(violation)
        );
    }
}

/// Returns a history in which a body with `ttl = "30s"` starts at 1 s with a lease of only 900
/// ms, the length of a reservation. The arguments are the times, in milliseconds, at which the call
/// was made, its body ended and the next holder started.
fn history_of_a_short_lease(called: Option<u64>, end: u64, next_start: u64) -> History {
    let ns = |ms: u64| ms * 1_000_000;
    let call = called.map(|at| format!("call\t1\t{}\t{}\n", ns(at), ns(30_000)));
    let lines = [
        format!("enter\t1\ta\t{}\t{}\tstalled\t-\n", ns(1_000), ns(1_889)),
        call.unwrap_or_default(),
        format!("leave\t1\t{}\n", ns(end)),
        format!(
            "enter\t2\ta\t{}\t{}\tnext\t-\n",
            ns(next_start),
            ns(next_start + 29_000)
        ),
        format!("leave\t2\t{}\n", ns(next_start + 20)),
    ];
    reloaded(&lines.concat())
}

fn reloaded(text: &str) -> History {
    let dir = temp_dir();
    let path = dir.path().join("history");
    fs::write(&path, text).unwrap();
    History::load(&path)
}

#[test]
fn checker_detects_an_overlap_caused_by_a_lease_shorter_than_the_ttl() {
    assert_eq!(
        history_of_a_short_lease(None, 2_220, 1_901).violations(),
        []
    );

    let history = history_of_a_short_lease(Some(960), 2_220, 1_901);
    let violations = history.violations();
    std::assert_matches!(
        violations[..],
        [Violation::ShortLease { .. }],
        "{violations:?}"
    );
    assert_eq!(
        reloaded(&history.part(&violations[0]).to_string()).violations(),
        violations
    );
}

#[test]
fn checker_accepts_the_next_holder_only_after_the_previous_body_or_ttl_ends() {
    // The local deadline is the call time plus the ttl minus the drift margin: 960 ms + 30 s -
    // 302 ms = 30,658 ms.
    for (end, next_start, violations) in
        [(1_901, 1_901, 0), (40_000, 30_657, 1), (40_000, 30_658, 0)]
    {
        let history = history_of_a_short_lease(Some(960), end, next_start);
        assert_eq!(
            history.violations().len(),
            violations,
            "end {end}, next start {next_start}"
        );
    }
}

fn history_of_one_overlap() -> History {
    let history = History::new();
    let far = Instant::now() + SOON;
    let _first = history.enter("a", far, "1", None);
    let _second = history.enter("a", far, "2", None);
    history
}

#[test]
fn checker_uses_the_extended_deadline_to_detect_overlaps() {
    let history = History::new();
    let now = Instant::now();
    let section = history.enter("a", now + MS, "renewed", None);
    section.set_deadline(now + SOON);
    thread::sleep(MS * 2);
    drop(history.enter("a", now + SOON, "other", None));
    drop(section);
    assert_eq!(history.violations().len(), 1);
}

#[test]
fn checker_takes_less_than_quadratic_time_on_a_long_history() {
    let history = History::new();
    let zero = Instant::now();
    for number in 0..100_000_u32 {
        let at = zero + Duration::from_micros(10) * number;
        let end = at + Duration::from_micros(9);
        history.record("a", at, end, end + MS, "t", Some(u64::from(number)));
    }
    let start = Instant::now();
    history.assert_clean();
    let history = History::new();
    for number in 0..100_000_u32 {
        let at = zero + Duration::from_micros(10) * number;
        let end = at + Duration::from_micros(25);
        let mode = if number % 2 == 0 {
            Mode::Shared
        } else {
            Mode::Permits(3)
        };
        history.record_as(mode, "a", at, end, end + MS, "t");
    }
    history.assert_clean();
    // This takes about 1 s on an idle machine. Comparing every pair would take minutes.
    assert!(start.elapsed() < SOON * 6, "{:?}", start.elapsed());
}

/// The child process of `several_processes_can_record_to_one_history_file`. It completes one
/// critical section, and is killed inside a second one.
#[test]
#[ignore = "entry point of a child process"]
fn killed_child_process_entry_point() {
    let Some(path) = env::var_os("HARNESS_HISTORY") else {
        return;
    };
    let history = History::to_file(Path::new(&path));
    drop(history.enter("odd\tkey %\n", Instant::now() + SOON, "child", Some(1)));
    let _section = history.enter("a", Instant::now() + SOON * 10, "killed", None);
    println!("entered");
    thread::sleep(SOON * 10);
}

#[tokio::test]
async fn several_processes_can_record_to_one_history_file() {
    let dir = temp_dir();
    let path = dir.path().join("history");
    let before = clock::now_ns();
    let file = path.to_str().expect("a UTF-8 path");
    let child = Process::of_this_test(
        concat!(module_path!(), "::killed_child_process_entry_point"),
        &[("HARNESS_HISTORY", file)],
    );
    child.wait_for_line("entered").await;
    child.kill();
    let history = History::to_file(&path);
    drop(history.enter("a", Instant::now() + SOON, "parent", None));
    let all = History::load(&path);
    let intervals = all.intervals();
    let after = clock::now_ns();
    assert_eq!(intervals.len(), 3);
    assert_eq!(
        (intervals[0].key.as_str(), intervals[0].fence),
        ("odd\tkey %\n", Some(1))
    );
    assert!(
        intervals
            .iter()
            .all(|interval| (before..after).contains(&interval.start))
    );
    assert_eq!(intervals[1].end, u64::MAX);
    let found: Vec<_> = all.violations().iter().map(names).collect();
    assert_eq!(found, [("overlap", "killed".into(), "parent".into())]);
}
