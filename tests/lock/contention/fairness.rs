//! Fairness between processes that acquire one lock in a loop.
//!
//! Each process is a real child process. Every body appends the letter of its process to a shared
//! file, which therefore records the order of the acquisitions. The tests count acquisitions and
//! never measure time. A holder keeps the lock until its rivals have joined the queue in Redis, so
//! a process that gets little CPU time does not lose its share.

use std::collections::BTreeSet;
use std::env;
use std::fs::{File, OpenOptions};
use std::io::Write as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use lock_runtime::redis::aio::MultiplexedConnection;
use lock_runtime::redis::{self, Client};
use lock_runtime::{LockError, LockManager, redis_lock};
use tests::PATIENCE;
use tests::fairness::{LONGEST, letter, shares};
use tests::managers::{patient, patient_behind_a_proxy, patient_connection};
use tests::process::Process;
use tests::server::RedisServer;

mod bursts;

const RUN: &str = "LOCK_RUNTIME_TEST_FAIRNESS";

/// The workload of one process. Its tasks acquire the lock in a loop until all processes together
/// have made the requested number of acquisitions.
#[derive(Clone, Copy)]
struct Loops {
    tasks: u64,
    /// How long each body runs, in milliseconds.
    hold: u64,
    /// The pause between a task's acquisitions, in milliseconds. A task that pauses also logs the
    /// start of each call, as the capital letter of its process.
    pause: u64,
    /// Whether the process polls for the lock, because it has a user-supplied connection, which
    /// gets no notifications.
    polls: bool,
    /// Whether the process calls without the `wait` option, and retries a rejected call after 1 ms.
    impatient: bool,
}

impl Loops {
    const fn new(tasks: u64, hold: u64) -> Self {
        Self {
            tasks,
            hold,
            pause: 0,
            polls: false,
            impatient: false,
        }
    }

    /// Returns whether the process joins the queue in Redis whenever another one holds the lock.
    fn always_queues(self) -> bool {
        self.pause == 0 && !self.polls && !self.impatient
    }
}

/// The holder's view of the other processes that compete for the lock.
struct Rivals {
    connection: MultiplexedConnection,
    /// The number of other processes that join the queue in Redis whenever the lock is held.
    always_queued: usize,
    path: String,
    total: u64,
}

impl Rivals {
    /// Waits until every other process that wants the lock is in the queue in Redis, or the log has
    /// reached `total` entries.
    async fn wait_until_queued(&self, locks: &LockManager) {
        let deadline = Instant::now() + PATIENCE * 3;
        loop {
            let log = std::fs::read(&self.path).unwrap();
            if log.len() as u64 >= self.total {
                return;
            }
            // A process that pauses between calls logs its letter in upper case when it requests
            // the lock, and in lower case when its body runs. Between the two entries, it is
            // waiting.
            let arrival = log.iter().rposition(u8::is_ascii_uppercase);
            let has_arrived =
                arrival.is_some_and(|at| !log[at..].contains(&log[at].to_ascii_lowercase()));
            if self.queued().await >= self.always_queued + usize::from(has_arrived) {
                break;
            }
            assert!(Instant::now() < deadline, "a rival did not join the queue");
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        // Make a round trip to Redis, so that the holder has received the notification that other
        // processes are waiting before it releases. The notification arrives before the reply.
        locks.inspect("another").await.unwrap();
    }

    /// Returns the number of processes in the queue, not counting the holder's.
    async fn queued(&self) -> usize {
        let mut read = redis::pipe();
        read.get("lock:shared:1")
            .lrange("queue:{lock:shared:1}", 0, -1);
        let (token, entries): (String, Vec<String>) = read
            .query_async(&mut self.connection.clone())
            .await
            .unwrap();
        // Skip the holder's own entries. A queue entry starts with `queue:<manager id>:`, and the
        // holder's token starts with its manager id.
        let managers = entries.iter().filter_map(|entry| entry.split(':').nth(1));
        managers
            .filter(|manager| !token.starts_with(manager))
            .collect::<BTreeSet<_>>()
            .len()
    }
}

/// Returns the letter that identifies a process in the log: `a` for process 0, `b` for 1, and so
/// on.
fn start(
    server: &RedisServer,
    file: &str,
    total: u64,
    number: usize,
    processes: &[Loops],
) -> Process {
    let Loops {
        tasks,
        hold,
        pause,
        polls,
        impatient,
    } = processes[number];
    let always_queued = (0..processes.len())
        .filter(|other| *other != number && processes[*other].always_queues())
        .count();
    let words = format!(
        "{} {} {total} {tasks} {hold} {pause} {} {} {always_queued} {file}",
        server.url(),
        letter(number),
        u8::from(polls),
        if impatient { 0 } else { 120 },
    );
    Process::of_this_test(
        concat!(module_path!(), "::child_process_entry_point"),
        &[(RUN, &words)],
    )
}

#[redis_lock(key = "shared:<key>", ttl = "60s", wait = wait, manager = locks)]
async fn hold(
    locks: &LockManager,
    wait: Duration,
    key: u64,
    file: &File,
    letter: u8,
    ms: u64,
    rivals: Option<&Rivals>,
) -> Result<u64, LockError> {
    let mut file = file;
    file.write_all(&[letter]).unwrap();
    if ms > 0 {
        tokio::time::sleep(Duration::from_millis(ms)).await;
    }
    if let Some(rivals) = rivals {
        rivals.wait_until_queued(locks).await;
    }
    Ok(file.metadata().unwrap().len())
}

/// Runs the workload of one process.
#[tokio::test]
#[ignore = "entry point of a child process"]
async fn child_process_entry_point() {
    let Ok(words) = env::var(RUN) else { return };
    let words: Vec<&str> = words.split(' ').collect();
    let [
        url,
        letter,
        total,
        tasks,
        ms,
        pause,
        polls,
        wait,
        always_queued,
        path,
    ] = words[..]
    else {
        panic!("{words:?}")
    };
    let wait = Duration::from_secs(wait.parse().unwrap());
    let locks = if polls == "1" {
        patient().build_on(patient_connection(&Client::open(url).unwrap()).await)
    } else {
        patient().connect(url).await.unwrap()
    };
    let file = Arc::new(
        OpenOptions::new()
            .append(true)
            .create(true)
            .open(path)
            .unwrap(),
    );
    let (letter, total): (u8, u64) = (letter.parse().unwrap(), total.parse().unwrap());
    let (ms, pause): (u64, u64) = (ms.parse().unwrap(), pause.parse().unwrap());
    let rivals = Arc::new(Rivals {
        connection: patient_connection(&Client::open(url).unwrap()).await,
        always_queued: always_queued.parse().unwrap(),
        path: path.to_owned(),
        total,
    });
    let has_queue = polls == "0";
    println!("ready");
    let mut all = tokio::task::JoinSet::new();
    for _ in 0..tasks.parse().unwrap() {
        let locks = locks.clone();
        let file = Arc::clone(&file);
        let rivals = Arc::clone(&rivals);
        all.spawn(async move {
            loop {
                if pause > 0 {
                    (&*file).write_all(&[letter.to_ascii_uppercase()]).unwrap();
                }
                match hold(
                    &locks,
                    wait,
                    1,
                    &file,
                    letter,
                    ms,
                    has_queue.then_some(&*rivals),
                )
                .await
                {
                    Ok(holds) if holds >= total => break,
                    Ok(_) => {}
                    Err(error) => {
                        assert!(error.is_busy() && wait.is_zero(), "{error}");
                        if file.metadata().unwrap().len() >= total {
                            break;
                        }
                        tokio::time::sleep(Duration::from_millis(1)).await;
                    }
                }
                if pause > 0 {
                    tokio::time::sleep(Duration::from_millis(pause)).await;
                }
            }
        });
    }
    all.join_all().await;
}

/// Runs the processes and returns the part of the log written after all of them were ready. If
/// `together` is true, the test holds the lock until all are ready. Otherwise each process starts
/// acquiring as soon as it can.
async fn acquisition_log(total: u64, together: bool, processes: &[Loops]) -> Vec<u8> {
    let server = RedisServer::start().await;
    let dir = tests::temp_dir();
    let path = dir.path().join("holds").to_str().unwrap().to_owned();
    if together {
        server.set_px("lock:shared:1", "parent", 100_000).await;
    }
    let mut children = Vec::new();
    for number in 0..processes.len() {
        let child = start(&server, &path, total, number, processes);
        child.wait_for_line("ready").await;
        children.push(child);
    }
    let before = std::fs::read(&path).unwrap().len();
    if together {
        server.del("lock:shared:1").await;
    }
    for child in &children {
        assert!(child.wait(LONGEST).await.success(), "{:#?}", child.lines());
    }
    // Entries beyond the total come from tasks that had not yet noticed the end of the run.
    let mut holds = std::fs::read(&path).unwrap();
    holds.truncate(usize::try_from(total).unwrap().max(before));
    holds.split_off(before)
}

/// Returns the number of acquisitions of each process.
/// Returns, for each call of the process `letter`, how many times other processes acquired the lock
/// while that call waited.
fn waits(holds: &[u8], letter: u8) -> Vec<usize> {
    let mut waits = Vec::new();
    let mut arrived = None;
    for one in holds {
        if *one == letter.to_ascii_uppercase() {
            arrived = Some(0);
        } else if *one == letter {
            waits.extend(arrived.take());
        } else if let Some(others) = &mut arrived {
            *others += 1;
        }
    }
    waits
}

/// Merges the consecutive acquisitions of a process into one turn, and asserts that turns end.
///
/// Processes with several tasks get equal turns, of 20 ms or three bodies. How many bodies of `hold`
/// ms fit into one depends on the CPU time that the process gets.
fn turns(mut holds: Vec<u8>, hold: u64) -> Vec<u8> {
    let bodies_per_turn = usize::try_from(20 / hold + 1).unwrap().max(3);
    let least = holds.len() / bodies_per_turn / 2;
    holds.dedup();
    assert!(holds.len() >= least, "only {} turns", holds.len());
    holds
}

/// Asserts that each process gets at least half as many turns as an equal split would give it.
async fn assert_fair_shares(total: u64, together: bool, processes: &[Loops], what: &str) {
    let mut holds = acquisition_log(total, together, processes).await;
    if let Some(process) = processes.iter().find(|process| process.tasks > 1) {
        holds = turns(holds, process.hold);
    }
    let shares = shares(&holds, processes.len());
    println!("{what}: {shares:?}");
    let least = holds.len() / processes.len() / 2;
    assert!(
        shares.values().all(|share| *share >= least),
        "{what}: {shares:?}"
    );
}

/// Asserts that four processes share the lock fairly, with 1, 4 or 8 tasks each, whether they start
/// together or one after another.
async fn assert_four_processes_share(total: u64, hold: u64) {
    for tasks in [1, 4, 8] {
        for together in [true, false] {
            let what = format!("{tasks} tasks, holds of {hold} ms, together: {together}");
            assert_fair_shares(total, together, &[Loops::new(tasks, hold); 4], &what).await;
        }
    }
}

/// Covers guarantee 10 (fairness).
#[tokio::test]
async fn four_processes_share_the_lock_fairly_with_1_ms_bodies() {
    assert_four_processes_share(320, 1).await;
}

/// Covers guarantee 10 (fairness).
#[tokio::test]
async fn four_processes_share_the_lock_fairly_with_5_ms_bodies() {
    assert_four_processes_share(160, 5).await;
}

/// Covers guarantee 10 (fairness).
#[tokio::test]
async fn four_processes_share_the_lock_fairly_with_50_ms_bodies() {
    assert_four_processes_share(72, 50).await;
}

/// A process with four waiting tasks does not starve a process with one task (guarantee 10).
#[tokio::test]
async fn process_with_four_tasks_does_not_starve_a_process_with_one() {
    for (total, hold) in [(600, 1), (200, 5), (40, 50)] {
        let what = format!("one task and four, holds of {hold} ms");
        assert_fair_shares(
            total,
            false,
            &[Loops::new(1, hold), Loops::new(4, hold)],
            &what,
        )
        .await;
    }
}

/// Eight processes share the lock fairly, even if none of them initially knows that all the others
/// are waiting (guarantee 10).
#[tokio::test]
async fn eight_processes_share_the_lock_fairly() {
    assert_fair_shares(640, true, &[Loops::new(1, 5); 8], "eight processes").await;
}

/// Covers guarantee 10 (fairness).
#[tokio::test]
async fn non_waiting_caller_that_keeps_retrying_does_not_starve_waiters() {
    let impatient = Loops {
        impatient: true,
        ..Loops::new(1, 5)
    };
    for waiters in [1, 4] {
        let what = format!("one caller without `wait` and {waiters} with it");
        let holds = acquisition_log(200, false, &[impatient, Loops::new(waiters, 5)]).await;
        let shares = shares(&holds, 2);
        println!("{what}: {shares:?}");
        assert!(shares[&'b'] * 2 + 20 >= holds.len(), "{what}: {shares:?}");
    }
}

/// Processes share the lock even without notifications (guarantee 10).
#[tokio::test]
async fn processes_that_poll_for_the_lock_share_it_fairly() {
    let polls = Loops {
        polls: true,
        ..Loops::new(1, 5)
    };
    // Without a queue the order is random, so the run is long enough for the shares to even out.
    assert_fair_shares(1_600, true, &[polls; 4], "polling").await;
}

/// Covers guarantee 10 (fairness).
#[tokio::test]
async fn occasional_caller_waits_for_at_most_two_acquisitions_per_other_process() {
    for (total, hold) in [(400, 5), (80, 50)] {
        let mut processes = vec![Loops::new(1, hold); 4];
        processes.push(Loops {
            pause: 200,
            ..Loops::new(1, hold)
        });
        let what = format!("acquisitions by others during each wait, with bodies of {hold} ms");
        let waits = waits(&acquisition_log(total, true, &processes).await, letter(4));
        println!("{what}: {waits:?}");
        // While the occasional caller waits, each of the other four processes may acquire the lock
        // at most twice, which makes 8 acquisitions.
        assert!(
            !waits.is_empty() && waits.iter().all(|others| *others <= 8),
            "{what}: {waits:?}"
        );
    }
}

/// When no other process is waiting, the fairness mechanism adds no commands (guarantee 10).
#[tokio::test]
async fn uncontended_loop_sends_two_commands_per_acquisition() {
    const HOLDS: usize = 150;
    let (_server, proxy, locks) = patient_behind_a_proxy().await;
    let dir = tests::temp_dir();
    let file = File::create(dir.path().join("holds")).unwrap();
    drop(proxy.take_commands());
    for _ in 0..HOLDS {
        hold(&locks, Duration::from_secs(1), 1, &file, b'a', 1, None)
            .await
            .unwrap();
    }
    assert_eq!(proxy.take_commands().len(), 2 * HOLDS);
}

/// With four processes of four waiters each, the numbers of turns per process differ by at
/// most 20% (guarantee 10).
#[tokio::test]
async fn processes_with_four_waiters_each_get_about_as_many_turns() {
    let holds = acquisition_log(1_200, true, &[Loops::new(4, 1); 4]).await;
    let shares = shares(&turns(holds, 1), 4);
    println!("{shares:?}");
    let least = shares.values().min().unwrap();
    let most = shares.values().max().unwrap();
    assert!(most * 5 <= least * 6 + 10, "{shares:?}");
}
