//! The number of commands that a waiter sends (guarantee 5).

use std::time::{Duration, Instant};

use tests::locks::hold;
use tests::managers::{patient, patient_behind_a_proxy};

use super::{about_locks, held_elsewhere_for, spawn_waiter, wait_until_asleep};

/// The holder never renews its lease, so no change of the key triggers an extra request.
#[tokio::test]
async fn waiting_costs_one_command_per_second() {
    let (server, proxy, locks) = held_elsewhere_for(patient(), 60_000).await;
    drop(proxy.take_commands());
    let waiter = spawn_waiter(&locks, Duration::from_secs(30));
    let began = Instant::now();
    tokio::time::sleep(Duration::from_millis(5_200)).await;
    server.del("lock:order:1").await;
    waiter.await.unwrap().unwrap().0.release().await;
    let sent = about_locks(&proxy);
    let most = 5 + usize::try_from(began.elapsed().as_secs()).unwrap();
    assert!(
        sent.len() <= most,
        "{:#?}",
        sent.iter().map(ToString::to_string).collect::<Vec<_>>()
    );
}

#[tokio::test]
async fn each_renewal_by_the_holder_costs_a_waiter_at_most_two_commands() {
    const LEASE: Duration = Duration::from_secs(3);
    let (server, proxy, locks) = patient_behind_a_proxy().await;
    let elsewhere = patient().connect(&server.url()).await.unwrap();
    let holder = hold(elsewhere.lock("order:1", LEASE).renew()).await;
    let waiter = spawn_waiter(&locks, Duration::from_secs(30));
    wait_until_asleep(&proxy, &locks).await;
    drop(proxy.take_commands());
    let began = Instant::now();
    tokio::time::sleep(LEASE).await;
    let sent = about_locks(&proxy).len();
    // The holder renews once per third of the ttl.
    let renewals = began.elapsed().as_millis() / (LEASE / 3).as_millis() + 1;
    assert!(
        sent as u128 <= 2 * renewals,
        "{sent} commands over {renewals} renewals"
    );
    assert!(!holder.is_lost());
    holder.release().await;
    drop(waiter.await.unwrap().unwrap());
}
