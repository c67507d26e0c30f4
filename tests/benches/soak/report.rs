//! The report of a run.

use std::time::Duration;

use tests::bystanders::{self, Harm};
use tests::clock::instant_ns;
use tests::history::{History, Violation};

use crate::child::Lock;
use crate::contention::Contention;
use crate::faults::HOLDER_STALLED;
use crate::fleet::Outcome;
use crate::stopped_work::{SERVED, STOPPED};
use crate::tally::Counts;
use crate::topology::Topology;
use crate::{CHILDREN, Scale};

/// The maximum number of violations that the report prints in detail.
const MAX_DESCRIBED: usize = 3;

/// Prints the result of a run, and returns the number of violations.
pub(crate) fn print(outcome: &Outcome) -> usize {
    println!("{}, {}", title(outcome), outcome.topology.name());
    let line = |name: &str, text: &str| println!("  {name:<11} {text}");
    let Outcome {
        lock,
        scale: scale @ Scale { tasks, keys, .. },
        took,
        faults,
        counts,
        history,
        ..
    } = outcome;
    let kinds: Vec<_> = faults
        .list()
        .map(|(kind, count)| format!("{count} {kind}"))
        .collect();
    let sections = history.intervals();
    let killed = sections
        .iter()
        .filter(|section| section.end == u64::MAX)
        .count();
    let outlasted = sections
        .iter()
        .filter(|section| section.end > section.deadline)
        .count()
        - killed;
    let violations = history.violations();

    let took = took.as_secs_f64();
    line(
        "time",
        &format!("{took:.1} s: {CHILDREN} processes, {tasks} tasks each, {keys} keys"),
    );
    line("faults", &format!("{}: {}", faults.sum(), kinds.join(", ")));
    line(
        "calls",
        &format!("{}: {}", counts.get("calls"), calls(counts)),
    );
    if scale.stops_work {
        line("stopped", &stopped(counts));
    }
    // Requests are counted by proxies, which not every topology has.
    match ["lock granted", "requests"].map(|name| counts.get(name)) {
        [grants, 0] => line("grants", &grants.to_string()),
        [grants, requests] => line("grants", &format!("{grants}, for {requests} requests")),
    }
    if *lock == Lock::Product {
        for (index, mode) in outcome.contention.iter().enumerate() {
            line(
                if index == 0 { "contention" } else { "" },
                &contention(mode, outcome.topology),
            );
        }
        line("losses", &losses(counts));
        line("keys", "all have an expiry, no lock left behind");
    }
    line(
        "sections",
        &format!(
            "{}: {outlasted} outlived their lease, {killed} were killed",
            sections.len()
        ),
    );
    if counts.get("write accepted") > 0 {
        let [accepted, refused] = ["write accepted", "write refused"].map(|name| counts.get(name));
        line(
            "writes",
            &format!(
                "{accepted} fenced writes accepted, {refused} rejected after their lease expired"
            ),
        );
    }
    if *lock == Lock::Product {
        let checked = sections
            .iter()
            .filter(|section| section.call.is_some())
            .count();
        let short = violations
            .iter()
            .filter(|found| matches!(found, Violation::ShortLease { .. }))
            .count();
        line(
            "full lease",
            &format!("{checked} sections checked, {short} overlaps after a short lease"),
        );
    }
    let harmed = if *lock == Lock::Product {
        print_bystanders(outcome, line)
    } else {
        0
    };
    line("violations", &(violations.len() + harmed).to_string());
    violations
        .iter()
        .take(MAX_DESCRIBED)
        .for_each(|violation| line("", &describe_violation(violation, outcome)));
    violations.len() + harmed
}

/// How long a caller may wait for keys that have no holder. This allows for one unclaimed
/// reservation, and for the pauses of a waiter that polls.
pub(crate) const LONGEST_IDLE: Duration =
    bystanders::RESERVATION.saturating_add(bystanders::MARGIN);

/// Checks for calls that were rejected or delayed while their keys were free. Prints the result,
/// and returns the number of findings.
fn print_bystanders(outcome: &Outcome, line: impl Fn(&str, &str)) -> usize {
    let mut verdict = bystanders::check(&outcome.calls, LONGEST_IDLE);
    if !outcome.topology.has_queue() {
        // Do not report `Busy` errors for a free lock on a quorum. Concurrent callers can each
        // acquire a minority of the servers, and all of them then fail with `Busy`.
        verdict
            .findings
            .retain(|finding| finding.harm != Harm::Refused);
    }
    line("bystanders", &verdict.to_string());
    if verdict.calls == 0 {
        line(
            "",
            "NOT CHECKED: the machine stalled throughout the quiet periods",
        );
    }
    for finding in verdict.findings.iter().take(MAX_DESCRIBED) {
        let at = finding
            .call
            .called
            .saturating_sub(Duration::from_nanos(instant_ns(outcome.began)));
        line(
            "",
            &format!(
                "at {:.3} s a call {}",
                at.as_secs_f64(),
                finding.describe(&outcome.calls)
            ),
        );
    }
    verdict.findings.len()
}

/// Returns the required events that never occurred in a run of the library. The run is inconclusive
/// without them.
pub(crate) fn missing(outcome: &Outcome) -> Vec<String> {
    let Outcome {
        topology,
        faults,
        counts,
        history,
        ..
    } = outcome;
    let all = [
        ("section", history.is_empty()),
        (
            "waiter that was served after stopped work",
            outcome.scale.stops_work && counts.get(SERVED) == 0,
        ),
        ("stalled holder", faults.get(HOLDER_STALLED) == 0),
        // Each grant needs a request, so fewer requests mean that clients bypassed the proxies.
        (
            "proxied request for some of its grants",
            topology.has_proxies() && counts.get("requests") < counts.get("lock granted"),
        ),
        (
            "fenced write",
            topology.supports_permits_and_fencing() && counts.get("write accepted") == 0,
        ),
    ];
    let mut missing: Vec<_> = all
        .into_iter()
        .filter(|(_, is_missing)| *is_missing)
        .map(|(what, _)| what.to_owned())
        .collect();
    missing.extend(
        outcome
            .contention
            .iter()
            .filter_map(|mode| mode.missing(*topology)),
    );
    missing
}

fn title(outcome: &Outcome) -> &'static str {
    match outcome.lock {
        Lock::Product => "#[redis_lock]",
        Lock::Control if outcome.scale.stops_work => "dropped calls that release their locks",
        Lock::Control => outcome.topology.control_bug(),
    }
}

fn stopped(counts: &Counts) -> String {
    let [stopped, served] = [STOPPED, SERVED].map(|name| counts.get(name));
    format!("{stopped} bodies, and {served} waiters were served afterwards")
}

fn contention(mode: &Contention, topology: Topology) -> String {
    let Contention {
        kind,
        acquired,
        waited,
        claimed,
    } = mode;
    let name = match topology.replicas() {
        0 => kind.name().to_owned(),
        replicas => format!("{}, replicas({replicas})", kind.name()),
    };
    let counts = format!("{name}: {acquired} acquisitions, {waited} waited for another process");
    if topology.has_queue() {
        format!("{counts}, {claimed} claimed a sampled reservation")
    } else {
        counts
    }
}

fn calls(counts: &Counts) -> String {
    let of = |name| counts.get(name);
    format!(
        "{} ran, {} Busy, {} Unavailable, {} Lost, {} cancelled",
        of("ran"),
        of("busy"),
        of("unavailable"),
        of("lost"),
        of("dropped")
    )
}

/// Formats the counts of lost leases by cause. A loss that is detected while the body runs is
/// counted again at the release.
fn losses(counts: &Counts) -> String {
    let of = |outcome| counts.get(&format!("lock {outcome}"));
    format!(
        "while the body ran: {} deadline, {} not_renewed, {} gone; at release: {} expired, {} held_by_other, \
         {} unknown; guard API: {} NotHeld",
        of("deadline"),
        of("not_renewed"),
        of("gone"),
        of("expired"),
        of("held_by_other"),
        of("unknown"),
        counts.get("not held")
    )
}

fn describe_violation(violation: &Violation, outcome: &Outcome) -> String {
    let (Violation::Overlap { second, .. }
    | Violation::ShortLease { second, .. }
    | Violation::Fence { second, .. }
    | Violation::TooManyHolders { second, .. }) = violation;
    let at = Duration::from_nanos(second.start.saturating_sub(instant_ns(outcome.began)));
    format!("at {:.3} s {violation}", at.as_secs_f64())
}

/// Prints the smallest part of the history that contains the first violation, in the file's format.
pub(crate) fn print_part(history: &History) {
    if let Some(violation) = history.violations().first() {
        println!(
            "\n{violation}\n\nMinimal history for this violation:\n\n{}",
            history.part(violation)
        );
    }
}

/// Checks a saved history again. Returns `true` if it is not empty and has no violations.
pub(crate) fn check(file: &str) -> bool {
    let history = History::load(file.as_ref());
    let violations = history.violations().len();
    println!("{} sections, {violations} violations", history.len());
    print_part(&history);
    violations == 0 && !history.is_empty()
}
