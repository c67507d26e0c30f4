//! The helpers for polling, time, ports, temporary directories and child processes.

use std::fs;
use std::future::pending;
use std::process::Command;
use std::sync::{Arc, Barrier};
use std::task::Poll;
use std::thread;
use std::time::{Duration, Instant};

use tests::process::{Process, ran_in_separate_process};
use tests::{clock, eventually, free_port, poll, temp_dir};

use super::{BRIEF, SOON, server_and_proxy};

#[tokio::test]
async fn poll_helpers_count_exactly_the_polls_of_their_future() {
    let three_polls = |alive: &Arc<()>| {
        let alive = Arc::clone(alive);
        async move {
            tokio::time::sleep(Duration::from_millis(5)).await;
            tokio::task::yield_now().await;
            Arc::strong_count(&alive)
        }
    };
    let alive = Arc::new(());
    for polls in 0..3 {
        assert!(
            poll::drop_after(three_polls(&alive), polls)
                .await
                .is_pending()
        );
        assert_eq!(
            Arc::strong_count(&alive),
            1,
            "the future should be dropped immediately"
        );
    }
    assert_eq!(
        poll::drop_after(three_polls(&alive), 3).await,
        Poll::Ready(2)
    );
    assert_eq!(
        poll::drop_after(three_polls(&alive), 99).await,
        Poll::Ready(2)
    );
    assert_eq!(poll::count_polls(three_polls(&alive)).await, (2, 3));
    assert_eq!(poll::count_polls(async { 7 }).await, (7, 1));
    // Wake-ups caused by other futures in the same task are not counted.
    let noise = async {
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
    };
    let (counted, ()) = tokio::join!(poll::count_polls(three_polls(&alive)), noise);
    assert_eq!(counted, (2, 3));
}

#[tokio::test(start_paused = true)]
async fn harness_sleeps_and_timeouts_do_not_advance_tokios_paused_clock() {
    let start = tokio::time::Instant::now();
    let real = Instant::now();
    clock::sleep(Duration::from_millis(20)).await;
    assert!(real.elapsed() >= Duration::from_millis(20));
    assert_eq!(
        clock::timeout(Duration::from_millis(20), pending::<()>()).await,
        None
    );
    let (server, proxy) = server_and_proxy().await;
    server.set("k", "v").await;
    assert_eq!(server.get("k").await.as_deref(), Some("v"));
    assert_eq!(start.elapsed(), Duration::ZERO);
    drop(proxy);
    // A tokio sleep, unlike the harness's sleeps, still advances the paused clock.
    tokio::time::sleep(SOON * 1_000).await;
}

#[tokio::test]
async fn eventually_helper_returns_once_its_condition_holds_and_panics_on_timeout() {
    let mut checks = 0;
    eventually("the third check", SOON, async || {
        checks += 1;
        checks == 3
    })
    .await;
    let never = tokio::spawn(eventually(
        "pigs fly",
        Duration::from_millis(5),
        async || false,
    ));
    let panic = never
        .await
        .expect_err("the wait should time out")
        .into_panic();
    let message = panic.downcast_ref::<String>().expect("a string payload");
    assert!(
        message.contains("pigs fly") && message.contains("helpers.rs"),
        "{message}"
    );
}

#[test]
fn ports_are_unique_and_temp_dirs_are_removed() {
    let ports: std::collections::HashSet<u16> = (0..100).map(|_| free_port()).collect();
    assert_eq!(ports.len(), 100);
    let dir = temp_dir();
    fs::write(dir.path().join("file"), "text").expect("failed to write the file");
    let path = dir.path().to_owned();
    drop(dir);
    assert!(!path.exists());
}

#[tokio::test]
async fn process_helper_pauses_resumes_and_kills_a_child() {
    let dir = temp_dir();
    let file = dir.path().join("ticks");
    let mut command = Command::new("sh");
    command
        .args([
            "-c",
            "echo ready; while :; do echo tick >>\"$0\"; sleep 0.01; done",
        ])
        .arg(&file);
    let process = Process::spawn_reading(&mut command).expect("failed to start sh");
    process.wait_for_line("ready").await;
    let ticks = || fs::read_to_string(&file).map_or_default(|text| text.lines().count());
    eventually("the process writes ticks", SOON, async || ticks() > 2).await;
    process.pause();
    // Pausing is idempotent.
    process.pause();
    let paused = ticks();
    clock::sleep(BRIEF).await;
    assert_eq!(ticks(), paused);
    process.resume();
    eventually("the process writes ticks again", SOON, async || {
        ticks() > paused
    })
    .await;
    assert_eq!(process.exit_status(), None);
    process.kill();
    assert!(process.exit_status().is_some());
    let mut quick = Command::new("sh");
    let quick = Process::spawn_reading(quick.args(["-c", "echo done; exit 3"]))
        .expect("failed to start sh");
    assert_eq!(quick.wait(SOON).await.code(), Some(3));
    assert_eq!(quick.wait_for_line("done").await, "done");
}

#[tokio::test]
async fn process_helper_writes_lines_to_a_childs_stdin() {
    let mut command = Command::new("sh");
    command.args(["-c", "while read -r line; do echo \"heard $line\"; done"]);
    let process = Process::spawn_interactive(&mut command).expect("failed to start sh");
    for line in ["one", "two"] {
        process.write_line(line);
        assert_eq!(process.wait_for_line(line).await, format!("heard {line}"));
    }
}

fn start_threads_that_print_until_exit() {
    const THREADS: usize = 4;
    let started = Arc::new(Barrier::new(THREADS + 1));
    for _ in 0..THREADS {
        let started = Arc::clone(&started);
        thread::spawn(move || {
            started.wait();
            loop {
                println!("a late warning");
                thread::yield_now();
            }
        });
    }
    started.wait();
}

/// A manager's threads outlive its test, so they can log while libtest prints the result.
#[tokio::test]
async fn test_in_a_separate_process_passes_while_other_threads_print() {
    // The threads interrupt libtest's summary in only some runs.
    for _ in 0..30 {
        if !ran_in_separate_process().await {
            return start_threads_that_print_until_exit();
        }
    }
}
