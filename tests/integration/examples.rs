//! Runs the examples that have instructions for two terminals as separate processes.

use std::process::Command;

use rustix::process::{Pid, Signal, kill_process};
use tests::process::Process;
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};

const LEADER_ELECTION: &str = env!("CARGO_BIN_EXE_leader-election-to-test");
const SCHEDULED_JOB: &str = env!("CARGO_BIN_EXE_scheduled-job-to-test");

/// A leader prints this after each step of 500 ms.
const STEP: &str = "is leading";

fn start(program: &str, name: &str, server: &RedisServer) -> Process {
    let mut command = Command::new(program);
    Process::spawn_reading(command.arg(name).env("REDIS_URL", server.url())).unwrap()
}

async fn stop(process: &Process, signal: Signal) {
    let id = Pid::from_raw(process.id().try_into().unwrap()).unwrap();
    kill_process(id, signal).unwrap();
    assert!(process.wait(PATIENCE).await.success());
}

fn count(process: &Process, text: &str) -> usize {
    let lines = process.lines();
    lines.iter().filter(|line| line.contains(text)).count()
}

/// Waits until a node has done `steps`, and removes it. No other node may have done any.
async fn take_leader(nodes: &mut Vec<Process>, steps: usize) -> Process {
    let find = || nodes.iter().position(|node| count(node, STEP) >= steps);
    eventually("a node leads", PATIENCE * 3, async || find().is_some()).await;
    let leader = nodes.remove(find().unwrap());
    for node in nodes {
        assert_eq!(count(node, STEP), 0, "two nodes have led");
    }
    leader
}

#[tokio::test]
async fn one_node_leads_until_it_is_killed_or_stopped() {
    let server = RedisServer::start().await;
    let mut nodes = Vec::from(["a", "b", "c"].map(|name| start(LEADER_ELECTION, name, &server)));

    // Nine steps outlast the ttl of 3 s.
    take_leader(&mut nodes, 9).await.kill();
    for signal in [Signal::TERM, Signal::INT] {
        let leader = take_leader(&mut nodes, 2).await;
        stop(&leader, signal).await;
        leader.wait_for_line("steps down: Released").await;
    }
    assert!(!server.exists("example:leader").await);
}

#[tokio::test]
async fn paused_leader_steps_down_and_becomes_a_candidate_again() {
    let server = RedisServer::start().await;
    let mut nodes = Vec::from(["a", "b"].map(|name| start(LEADER_ELECTION, name, &server)));
    let first = take_leader(&mut nodes, 1).await;
    first.pause();
    let second = take_leader(&mut nodes, 1).await;
    first.resume();
    first.wait_for_line("steps down").await;

    let steps = count(&first, STEP);
    stop(&second, Signal::TERM).await;
    take_leader(&mut vec![first], steps + 1).await;
}

#[tokio::test]
async fn each_report_is_built_by_one_host() {
    let server = RedisServer::start().await;
    let [a, b] = ["a", "b"].map(|name| start(SCHEDULED_JOB, name, &server));
    eventually("the hosts skip three runs", PATIENCE * 3, async || {
        count(&a, "skipped") + count(&b, "skipped") >= 3
    })
    .await;
    for (host, other) in [(&a, &b), (&b, &a)] {
        for line in host.lines() {
            if let Some((report, _)) = line.split_once("skipped") {
                other.wait_for_line(&format!("{report}built")).await;
            } else if let Some((report, _)) = line.split_once("built") {
                assert_eq!(count(other, &format!("{report}built")), 0);
            }
        }
    }

    stop(&a, Signal::INT).await;
    let built = count(&b, "built");
    eventually("the other host continues", PATIENCE, async || {
        count(&b, "built") > built
    })
    .await;
    stop(&b, Signal::TERM).await;
}
