//! Compares the library's results with those of a hand-written `SET NX` lock (the control), and
//! checks them against the benchmark's pass criteria (the targets).

use std::time::Duration;

use tests::availability::{Measurement, Period, Scenario};

const RECOVERY_MARGIN: Duration = Duration::from_secs(2);
const MAX_AMPLIFICATION: f64 = 1.2;
const MAX_ORPHAN_FRACTION: f64 = 0.05;
/// The shortest fault for which reconnection backoff is checked. In a shorter fault, constant
/// intervals would hardly exceed the limit.
const LONG_FAULT: Duration = Duration::from_secs(10);
/// The lower bounds of the random intervals between a manager's attempts to connect to a stalled
/// server: the first interval, and each later one.
const MIN_FIRST_INTERVAL: Duration = Duration::from_secs(1);
const MIN_LATER_INTERVAL: Duration = Duration::from_secs(2);
/// If the load generator started a call more than this long after its scheduled time, the report of
/// a missed target mentions the lag. The value is half of the default response timeout.
const NOTABLE_LAG: Duration = Duration::from_millis(250);
/// If the load generator started a call more than this long after its scheduled time, the call rate
/// was not constant, so the result is inconclusive.
const MAX_LAG: Duration = Duration::from_secs(1);
/// The minimum success rate before the fault. Below it, the traffic of that period is not a valid
/// baseline, so the result is inconclusive.
const MIN_NORMAL_SUCCESS: f64 = 0.99;

pub(crate) const COLUMNS: [&str; 8] = [
    "Load",
    "Recovery, s",
    "Succeeded",
    "Commands",
    "Bytes",
    "Connections",
    "Leases lost",
    "Orphans",
];

pub(crate) const LEGEND: &str = "\
Figures in parentheses are the control's. Succeeded, Commands and Bytes cover the 15 s after the fault; the last two are
per call, relative to the time before it, and behind an error proxy they include the fault.
Connections: opened in the first + second half of the fault + after it.
Orphans: once the servers have caught up (behind an error proxy, after 15 s), then after cleanup.";

pub(crate) struct Comparison {
    pub(crate) scenario: Scenario,
    pub(crate) control: Measurement,
    pub(crate) library: Measurement,
}

impl Comparison {
    /// Returns a cell for each of the `COLUMNS`.
    pub(crate) fn cells(&self) -> [String; 8] {
        let Self {
            scenario,
            control,
            library,
        } = self;
        let capacity = scenario.capacity * scenario.topology.servers() as f64;
        let load = library.normal.traffic.cost / library.normal.length.as_secs_f64() / capacity;
        let [first, second] = library.fault.map(|half| half.traffic.connections);
        let leases = format!(
            "{} ({}) of {}",
            library.lost_leases, control.lost_leases, scenario.leases
        );
        [
            format!("{:.0}%", load * 100.0),
            format!(
                "{} ({})",
                seconds(library.recovery),
                seconds(control.recovery)
            ),
            format!(
                "{:.0}% ({:.0}%)",
                library.success_rate * 100.0,
                control.success_rate * 100.0
            ),
            format!("{:.2}", self.command_ratio()),
            format!("{:.2}", self.byte_ratio()),
            format!("{first} + {second} + {}", library.after.traffic.connections),
            if scenario.leases > 0 {
                leases
            } else {
                String::new()
            },
            format!(
                "{} ({}), {}",
                library.orphans, control.orphans, library.final_orphans
            ),
        ]
    }

    /// Describes each target that the library missed.
    pub(crate) fn misses(&self) -> Vec<String> {
        let Self {
            scenario,
            control,
            library,
        } = self;
        let mut misses = Vec::new();
        let allowed = control.recovery.unwrap_or(scenario.observation) + RECOVERY_MARGIN;
        match library.recovery {
            None => misses.push("no recovery".to_owned()),
            Some(recovery) if recovery > allowed => misses.push("late recovery".to_owned()),
            Some(_) => {}
        }
        if self.command_ratio() > MAX_AMPLIFICATION {
            misses.push("commands per call".to_owned());
        }
        if self.byte_ratio() > MAX_AMPLIFICATION {
            misses.push("bytes per call".to_owned());
        }
        misses.extend(self.connection_misses());
        if library.lost_leases > 0 && scenario.fault_length < scenario.lease_ttl / 2 {
            misses.push("lost leases".to_owned());
        }
        if library.orphans as f64 > control.orphans as f64 * MAX_ORPHAN_FRACTION {
            misses.push("orphans after catching up".to_owned());
        }
        if library.final_orphans > 0 {
            misses.push("orphans after cleanup".to_owned());
        }
        let lag = library.worst_lag.max(control.worst_lag);
        if lag > MAX_LAG {
            misses.insert(
                0,
                format!("INCONCLUSIVE: calls started up to {lag:.1?} late (try --jobs 1)"),
            );
        } else if library.normal_success_rate < MIN_NORMAL_SUCCESS {
            misses.insert(
                0,
                "INCONCLUSIVE: calls failed before the fault (try --jobs 1)".to_owned(),
            );
        } else if lag > NOTABLE_LAG && !misses.is_empty() {
            misses.push(format!("(calls started up to {lag:.1?} late)"));
        }
        misses
    }

    fn connection_misses(&self) -> Vec<String> {
        let Self {
            scenario, library, ..
        } = self;
        let per_second = (scenario.managers * scenario.affected_servers()) as u64;
        let mut misses = Vec::new();
        // The count covers all servers. A manager may open two connections to a healthy one: the
        // first of its background thread, and a spare one if that handshake delays the server.
        let healthy = scenario.topology.servers() - scenario.affected_servers();
        let to_healthy = (scenario.managers * healthy * 2) as u64;
        let limit = per_second * scenario.fault_length.as_secs() + to_healthy;
        if library.connections_during_fault() > limit {
            misses.push(format!("more than {limit} connections during the fault"));
        }
        let limit = per_second * scenario.observation.as_secs();
        if library.after.traffic.connections > limit {
            misses.push(format!("more than {limit} connections after the fault"));
        }
        // A renewal that is close to its deadline shortens the intervals, down to one second.
        if scenario.fault_length >= LONG_FAULT && scenario.leases == 0 {
            let limit = per_second * most_attempts(library.fault_length()) + to_healthy;
            if library.connections_during_fault() > limit {
                misses.push(format!(
                    "connection attempts did not become rarer: more than {limit}"
                ));
            }
        }
        misses
    }

    /// Returns the period whose traffic is compared with the normal one. Behind an error proxy, it
    /// includes the fault: the calls of that time are sent too, and their cleanups follow later.
    fn compared(&self) -> Period {
        let Measurement { fault, after, .. } = self.library;
        if self.scenario.proxy_timeout.is_none() {
            return after;
        }
        let periods = [fault[0], fault[1], after];
        Period {
            length: periods.iter().map(|period| period.length).sum(),
            calls: periods.iter().map(|period| period.calls).sum(),
            traffic: periods.iter().map(|period| period.traffic).sum(),
        }
    }

    fn command_ratio(&self) -> f64 {
        self.compared().commands_per_call() / self.library.normal.commands_per_call()
    }

    fn byte_ratio(&self) -> f64 {
        self.compared().bytes_per_call() / self.library.normal.bytes_per_call()
    }
}

/// Returns the number of attempts to connect that fit into a stall if the first starts immediately
/// and every interval is as short as the backoff allows. No choice of intervals exceeds it.
fn most_attempts(stall: Duration) -> u64 {
    let after_second_attempt = stall.saturating_sub(MIN_FIRST_INTERVAL);
    2 + after_second_attempt.as_secs() / MIN_LATER_INTERVAL.as_secs()
}

fn seconds(recovery: Option<Duration>) -> String {
    recovery.map_or_else(
        || "never".to_owned(),
        |time| format!("{:.1}", time.as_secs_f64()),
    )
}
