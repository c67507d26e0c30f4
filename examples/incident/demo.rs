//! Replays the incident with both locks, prints the timelines and checks them.

use std::cell::RefCell;
use std::sync::mpsc;
use std::{env, fs};

use lock_runtime::{LockManager, set_global_manager};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

use crate::events::{Collector, Event};
use crate::replay::{PREFIX, Replay, seconds};
use crate::report::{Result, check, out};
use crate::store::Store;
use crate::timeline::{State, Timeline};
use crate::{svg, sync_order, sync_order_with_del};

const HELP: &str = "\
Replays an incident in which a slow request deletes another request's lock.

  incident               print both timelines; exit with 0 if only the hand-written lock fails
  incident --svg FILE    also draw the timelines in FILE
  incident --help        print this help

Set REDIS_URL to use a single Redis server. By default the locks are kept in memory.";

pub(crate) async fn run() -> Result {
    let args: Vec<String> = env::args().skip(1).collect();
    let svg_file = match args.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        [] => None,
        ["--svg", file] => Some(file),
        ["--help" | "-h"] => {
            out(HELP);
            return Ok(());
        }
        _ => return Err(format!("unexpected arguments {args:?}; try --help").into()),
    };
    let (sender, receiver) = mpsc::channel();
    tracing_subscriber::registry()
        .with(Collector(sender))
        .init();
    let (locks, store) = connect().await?;
    set_global_manager(locks.clone())?;

    let mut retries = 0..9;
    let (naive, locked, events) = loop {
        let naive =
            Replay::run(async |request| sync_order_with_del(&store, 123, request).await).await?;
        let locked = Replay::run(async |request| Ok(sync_order(123, request).await?)).await?;
        let events: Vec<_> = receiver.try_iter().collect();
        locked.record_releases(&events);
        if (naive.is_on_schedule() && locked.is_on_schedule()) || retries.next().is_none() {
            break (naive, locked, events);
        }
        out("(The machine stalled. Retrying.)\n");
    };
    locks.shutdown(seconds(100)).await?;

    let naive = naive.timeline("Hand-written lock: SET order:123 <token> NX PX 30000, then DEL");
    let locked =
        locked.timeline(r#"#[redis_lock(key = "order:<order_id>", ttl = "30s", wait = "60s")]"#);
    naive.print();
    locked.print();
    out(State::ALL
        .map(|state| format!("{} {}", state.symbol(), state.label()))
        .join("   "));
    print_log(&events);
    if let Some(file) = svg_file {
        fs::write(file, svg::render([&naive, &locked]))
            .map_err(|error| format!("cannot write {file}: {error}"))?;
        out(format!("Wrote {file}.\n"));
    }
    verify(&naive, &locked)
}

async fn connect() -> Result<(LockManager, Store)> {
    let builder = LockManager::builder().prefix(PREFIX);
    let Ok(url) = env::var("REDIS_URL") else {
        out("Locks are in memory. Set REDIS_URL to use Redis.\n");
        return Ok((builder.build_in_memory(), Store::Memory(RefCell::default())));
    };
    let client = redis::Client::open(url.as_str()).map_err(|error| {
        format!("REDIS_URL must be a single server, such as redis://127.0.0.1/ ({error})")
    })?;
    let connection = client.get_multiplexed_async_connection().await?;
    Ok((builder.connect(&url).await?, Store::Redis(connection)))
}

fn print_log(events: &[Event]) {
    out("\nThe runtime logged:");
    for event in events
        .iter()
        .filter(|event| event.level <= tracing::Level::INFO)
    {
        out(format!(
            "  {:>4} {}",
            event.level,
            event.field("message").unwrap_or_default()
        ));
        let fields = event.fields.iter().filter(|field| field.0 != "message");
        let fields: Vec<_> = fields
            .map(|(name, value)| format!("{name}={value}"))
            .collect();
        for line in fields.chunks(3) {
            out(format!("         {}", line.join("  ")));
        }
    }
    out("");
}

fn verify(naive: &Timeline, locked: &Timeline) -> Result {
    let [a, b, c] = &naive.lanes;
    check(
        a.deleted_lock_of(b) && b.overlaps(c),
        "the hand-written lock lets C run concurrently with B",
    )?;
    let [a, b, c] = &locked.lanes;
    check(
        !a.deleted && a.found.as_ref() == Some(&b.token),
        "A leaves B's lock intact",
    )?;
    check(
        b.deleted_lock_of(b) && c.deleted_lock_of(c),
        "B and C release their own locks",
    )?;
    check(!b.overlaps(c), "C waits for B")?;
    out(
        "OK: with a plain DEL, A deleted B's lock and C ran concurrently with B.\n\
         With #[redis_lock], A left B's lock intact and C waited for B.\n\
         In both runs A outlived its lease and overlapped with B. Use a longer ttl or `max_hold` to avoid that.",
    );
    Ok(())
}
