//! Runs three nodes as processes, kills the first leader, shuts down the others, and checks the
//! history.

use std::fmt::Display;
use std::time::{Duration, Instant, UNIX_EPOCH};
use std::{env, thread};

use support::{Process, Result, Server, check, out};

use crate::{TTL, node};

const NODES: usize = 3;
const ELECTION_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) fn run() -> Result {
    let args: Vec<String> = env::args().skip(1).collect();
    match args.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        [] => supervise(),
        ["node", prefix] => node(&env::var("REDIS_URL")?, prefix),
        _ => Err("this example takes no arguments".into()),
    }
}

/// Sends a timestamped event to the parent process.
pub(crate) fn report(event: impl Display) {
    out(format!(
        "{} {event}",
        UNIX_EPOCH.elapsed().unwrap_or_default().as_micros()
    ));
}

/// Simulates work that only one node may do.
pub(crate) async fn do_one_step() {
    report("working");
    tokio::time::sleep(Duration::from_millis(20)).await;
}

struct Event {
    micros: u128,
    node: usize,
    text: String,
}

struct Group {
    /// `None` once a node has exited.
    nodes: Vec<Option<Process>>,
    events: Vec<Event>,
}

impl Group {
    fn record(&mut self, node: usize, lines: Vec<String>) -> Result {
        for line in lines {
            let (micros, text) = line
                .split_once(' ')
                .ok_or("unexpected output from a node")?;
            self.events.push(Event {
                micros: micros.parse()?,
                node,
                text: text.to_owned(),
            });
        }
        Ok(())
    }

    /// Reads new events and returns the nodes that have been elected so far.
    fn leaders(&mut self) -> Result<Vec<usize>> {
        for node in 0..NODES {
            let lines = self.nodes[node]
                .iter()
                .flat_map(Process::new_lines)
                .collect();
            self.record(node, lines)?;
        }
        self.events.sort_by_key(|event| event.micros);
        Ok(self
            .events
            .iter()
            .filter(|event| event.text == "elected")
            .map(|event| event.node)
            .collect())
    }

    /// Waits for the leader of the given term, counted from 0, and lets it work for `duration`.
    fn await_leader(&mut self, term: usize, duration: Duration) -> Result<usize> {
        let start = Instant::now();
        while self.leaders()?.len() <= term {
            check(start.elapsed() < ELECTION_TIMEOUT, "a leader is elected")?;
            thread::sleep(Duration::from_millis(5));
        }
        let leader = self.leaders()?[term];
        out(format!(
            "node {leader} was elected after {:.2} s",
            start.elapsed().as_secs_f64()
        ));
        thread::sleep(duration);
        check(
            self.leaders()?.len() == term + 1,
            "no other node is elected while the leader runs",
        )?;
        Ok(leader)
    }

    fn shut_down(&mut self, node: usize, signal: &str) -> Result {
        out(format!("shutting down node {node} with SIG{signal}"));
        let process = self.nodes[node]
            .take()
            .ok_or("the node has already exited")?;
        process.signal(signal)?;
        self.record(node, process.finish()?)?;
        let released = self
            .events
            .iter()
            .any(|event| event.node == node && event.text == "stepped down: Released");
        check(released, "the leader releases the lock when it shuts down")
    }
}

fn supervise() -> Result {
    let server = Server::from_env_or_start()?;
    out(format!(
        "{NODES} processes compete for a {TTL:?} lease in {}.\n",
        server.description()
    ));
    let prefix = support::unique_prefix("leader-election")?;
    let nodes = (0..NODES).map(|_| Process::start(&server, &["node", &prefix]).map(Some));
    let mut group = Group {
        nodes: nodes.collect::<Result<_>>()?,
        events: Vec::new(),
    };

    let first = group.await_leader(0, TTL * 3 / 2)?;
    out(format!(
        "node {first} renewed its lease and still leads after {:?}",
        TTL * 3 / 2
    ));
    out(format!("killing node {first}"));
    group.nodes[first] = None;

    let mut expected = vec![first];
    for (term, signal) in (1..NODES).zip(["TERM", "INT"]) {
        let leader = group.await_leader(term, Duration::from_millis(300))?;
        group.shut_down(leader, signal)?;
        expected.push(leader);
    }

    // If two terms had overlapped, the events of their leaders would be interleaved.
    group.events.sort_by_key(|event| event.micros);
    let mut workers: Vec<_> = group
        .events
        .iter()
        .filter(|event| event.text == "working")
        .map(|event| event.node)
        .collect();
    workers.dedup();
    check(workers == expected, "the leaders work one after another")?;
    out(
        "\nOK: only one node worked at a time, and a successor took over after a crash and after a shutdown.",
    );
    Ok(())
}
