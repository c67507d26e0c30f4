//! The primary is killed: how long until a lock is granted again.

use std::thread;
use std::time::{Duration, Instant};

use tests::cluster::ClusterSet;
use tests::measure::{Sample, Table};
use tests::sentinels::SentinelSet;
use tokio::sync::watch;

use super::{CLUSTER, ROUNDS, SENTINEL};
use crate::Bench;
use crate::contenders::{Contender, Key, Place, Product};
use crate::report::Report;
use crate::runtimes::{Flavour, block_on};

/// What a caller does who was told that no server is there.
const PAUSE: Duration = Duration::from_millis(1);

/// In milliseconds.
#[derive(Default)]
struct Failovers {
    /// From the kill to the promotion, as it was seen.
    promoted: Sample,
    /// From there to the first grant; below zero if that was seen first.
    granted: Sample,
}

impl Failovers {
    fn push(&mut self, killed: Instant, promoted: Instant, granted: Instant) {
        let after_kill = |at: Instant| at.duration_since(killed).as_secs_f64() * 1_000.0;
        self.promoted.push(after_kill(promoted));
        self.granted.push(after_kill(granted) - after_kill(promoted));
    }
}

/// A lock that was taken and released.
#[derive(Clone, Copy)]
struct Cycle {
    began: Instant,
    ended: Instant,
}

/// One caller on a runtime of its own, until nobody wants to know of it any more.
struct Caller(watch::Receiver<Option<Cycle>>);

impl Caller {
    fn start(flavour: Flavour, url: String) -> Self {
        let (news, latest) = watch::channel(None);
        thread::spawn(move || flavour.run(call(url, news)));
        Self(latest)
    }

    /// When the first lock was granted that was asked for after this moment.
    async fn granted_after(&mut self, moment: Instant) -> Instant {
        let later = |latest: &Option<Cycle>| latest.is_some_and(|cycle| cycle.began > moment);
        let cycle = *self.0.wait_for(later).await.expect("the caller goes on");
        cycle.map_or(moment, |cycle| cycle.ended)
    }
}

async fn call(url: String, news: watch::Sender<Option<Cycle>>) {
    let place = Place { url, release: String::new() };
    let mut product = Product::connect(&place).await.expect("the product connects");
    while !news.is_closed() {
        let began = Instant::now();
        if product.cycle(&Key::new(1)).await.is_ok() {
            news.send_replace(Some(Cycle { began, ended: Instant::now() }));
        } else {
            tokio::time::sleep(PAUSE).await;
        }
    }
}

async fn sentinel(flavour: Flavour) -> Failovers {
    let mut failovers = Failovers::default();
    for _ in 0..ROUNDS {
        // New ones each time: right after a failover, Sentinels may not get through the next.
        let set = SentinelSet::start().await;
        let mut caller = Caller::start(flavour, set.url());
        let old = set.primary().await;
        caller.granted_after(Instant::now()).await;
        old.kill().await;
        let killed = Instant::now();
        let (granted, (_, promoted)) = tokio::join!(caller.granted_after(killed), set.promoted(old));
        failovers.push(killed, promoted, granted);
    }
    failovers
}

async fn cluster(flavour: Flavour) -> Failovers {
    let set = ClusterSet::start().await;
    let (mut caller, mut failovers) = (Caller::start(flavour, set.url()), Failovers::default());
    for _ in 0..ROUNDS {
        let old = set.owner_of(&Key::new(1).name).await;
        let new = set.partner_of(old);
        caller.granted_after(Instant::now()).await;
        old.kill().await;
        let killed = Instant::now();
        let (granted, promoted) = tokio::join!(caller.granted_after(killed), set.promoted(new));
        failovers.push(killed, promoted, granted);
        old.restart().await;
        set.in_order([old, new]).await;
    }
    failovers
}

/// Runs both rows on both runtimes. Nothing is counted here, so that a quick run leaves it out.
pub(crate) fn run(bench: &Bench, report: &mut Report) {
    if bench.quick {
        return;
    }
    report.say("## The first grant after `kill -9`\n");
    report.say(
        "One caller asks again and again. Sentinels wait for 1 s, and the nodes of a Cluster for 2 s.\n",
    );
    let mut table = Table::new(["place", "runtime", "promotion after, ms", "grant after that, ms"]);
    for flavour in Flavour::BOTH {
        let rows = [(SENTINEL, block_on(sentinel(flavour))), (CLUSTER, block_on(cluster(flavour)))];
        for (place, Failovers { promoted, granted }) in rows {
            table.row([place, flavour.name(), &promoted.spread(0), &granted.spread(0)]);
            let row = format!("{place}, first grant after `kill -9`");
            let met = granted.median() <= 150.0;
            report.timed(&row, flavour, "≤ promotion + 150 ms", &granted.spread(0), met);
        }
    }
    report.say(&table.markdown());
}
