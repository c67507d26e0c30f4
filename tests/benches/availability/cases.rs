//! The scenarios of the availability benchmark: a server fault, a topology and a workload each.

use std::time::Duration;

use tests::availability::Fault::{Reset, Restart, Slowdown, Stall};
use tests::availability::{Calls, Scenario, Topology};

/// Returns `true` for a miss that the manual documents as a limit of a proxy with a short timeout.
/// Such a miss is reported, but does not fail the run.
pub(crate) fn is_documented(case: &str, miss: &str) -> bool {
    let is_slower = ["late recovery", "commands per call", "bytes per call"].contains(&miss);
    let stays_overloaded = ["no recovery", "orphans after cleanup"].contains(&miss);
    match case {
        "error-proxy/slowdown-5s-two-keys" | "error-proxy/slowdown-5s-two-keys-busier" => {
            miss == "bytes per call"
        }
        "error-proxy/stall-3s-readers" => is_slower,
        "error-proxy/stall-3s-readers-busier" => is_slower || stays_overloaded,
        _ => false,
    }
}

/// Returns each case with its name.
pub(crate) fn all() -> Vec<(&'static str, Scenario)> {
    let mut cases = standalone();
    cases.extend(behind_an_error_proxy());
    cases.extend(other_topologies());
    cases
}

fn standalone() -> Vec<(&'static str, Scenario)> {
    let new = Scenario::new;
    vec![
        ("standalone/stall-1s", new(Stall, 1)),
        ("standalone/stall-2s", new(Stall, 2)),
        (
            "standalone/stall-5s-2-managers",
            Scenario {
                managers: 2,
                ..new(Stall, 5)
            },
        ),
        (
            "standalone/stall-5s-20-managers",
            Scenario {
                managers: 20,
                ..new(Stall, 5)
            },
        ),
        ("standalone/stall-10s", new(Stall, 10)),
        (
            "standalone/stall-2s-busier",
            Scenario {
                capacity: 850.0,
                ..new(Stall, 2)
            },
        ),
        ("standalone/stall-3s-renewed", renewed(new(Stall, 3))),
        ("standalone/stall-7s-renewed", renewed(new(Stall, 7))),
        (
            "standalone/stall-10s-renewed",
            Scenario {
                lease_ttl: Duration::from_secs(21),
                ..renewed(new(Stall, 10))
            },
        ),
        (
            "standalone/stall-3s-contended",
            Scenario {
                calls: Calls::Contended,
                rate: 70,
                ..new(Stall, 3)
            },
        ),
        (
            "standalone/reset-1s-2-managers",
            Scenario {
                managers: 2,
                ..new(Reset, 1)
            },
        ),
        ("standalone/reset-3s-renewed", renewed(new(Reset, 3))),
        (
            "standalone/restart-2s-20-managers",
            Scenario {
                managers: 20,
                ..new(Restart, 2)
            },
        ),
        ("standalone/restart-3s-renewed", renewed(new(Restart, 3))),
        ("standalone/slowdown-5s", new(Slowdown(0.25), 5)),
        (
            "standalone/slowdown-5s-renewed",
            renewed(new(Slowdown(0.25), 5)),
        ),
    ]
}

fn behind_an_error_proxy() -> Vec<(&'static str, Scenario)> {
    let new = |fault, seconds| Scenario {
        // Less than the default response timeout, so a client gets an error reply instead of a timeout.
        proxy_timeout: Some(Duration::from_millis(400)),
        ..spread(Scenario::new(fault, seconds))
    };
    let readers = |capacity| Scenario {
        calls: Calls::Reading,
        managers: 1,
        rate: 25,
        capacity,
        ..new(Stall, 3)
    };
    let two_keys = |rate| Scenario {
        has_two_keys: true,
        rate,
        ..new(Slowdown(0.25), 5)
    };
    vec![
        ("error-proxy/restart-5s", new(Restart, 5)),
        ("error-proxy/slowdown-5s", new(Slowdown(0.25), 5)),
        ("error-proxy/slowdown-5s-two-keys", two_keys(50)),
        ("error-proxy/slowdown-5s-two-keys-busier", two_keys(75)),
        (
            "error-proxy/slowdown-5s-two-keys-3s-timeout",
            Scenario {
                proxy_timeout: Some(Duration::from_secs(3)),
                ..two_keys(75)
            },
        ),
        ("error-proxy/stall-3s-readers", readers(200.0)),
        ("error-proxy/stall-3s-readers-busier", readers(110.0)),
    ]
}

fn other_topologies() -> Vec<(&'static str, Scenario)> {
    let new = Scenario::new;
    vec![
        ("sentinel/stall-2s", sentinel(new(Stall, 2))),
        (
            "sentinel/stall-3s-renewed",
            sentinel(renewed(new(Stall, 3))),
        ),
        ("sentinel/restart-2s", sentinel(new(Restart, 2))),
        ("cluster/stall-2s", cluster(new(Stall, 2))),
        (
            "cluster/stall-10s-one-node",
            Scenario {
                affected: 1,
                ..cluster(new(Stall, 10))
            },
        ),
        ("cluster/stall-3s-renewed", cluster(renewed(new(Stall, 3)))),
        (
            "cluster/restart-2s-one-node",
            Scenario {
                affected: 1,
                ..cluster(new(Restart, 2))
            },
        ),
        ("quorum/stall-2s", quorum(new(Stall, 2))),
        (
            "quorum/stall-10s-one-server",
            Scenario {
                affected: 1,
                ..quorum(new(Stall, 10))
            },
        ),
        ("quorum/stall-3s-renewed", quorum(renewed(new(Stall, 3)))),
        (
            "quorum/restart-2s-two-servers",
            Scenario {
                affected: 2,
                ..quorum(new(Restart, 2))
            },
        ),
    ]
}

/// Adds 30 leases that are held and renewed during the scenario, and makes the scenario's calls
/// wait for their locks.
fn renewed(scenario: Scenario) -> Scenario {
    Scenario {
        calls: Calls::Waiting,
        leases: 30,
        ..scenario
    }
}

fn sentinel(scenario: Scenario) -> Scenario {
    Scenario {
        topology: Topology::Sentinel,
        ..scenario
    }
}

fn cluster(scenario: Scenario) -> Scenario {
    Scenario {
        topology: Topology::Cluster,
        rate: scenario.rate,
        ..spread(scenario)
    }
}

fn quorum(scenario: Scenario) -> Scenario {
    Scenario {
        topology: Topology::Quorum,
        ..spread(scenario)
    }
}

/// Divides the capacity, call rate, managers and leases by three, so that a scenario with three
/// servers or a second proxy needs no more CPU time than one with a single server.
fn spread(scenario: Scenario) -> Scenario {
    Scenario {
        capacity: scenario.capacity / 3.0,
        rate: scenario.rate / 3,
        managers: scenario.managers / 3,
        leases: scenario.leases / 3,
        ..scenario
    }
}
