//! Samples the reservations of the contended locks, to show that waiters were served through the
//! queue in Redis.
//!
//! A reservation keeps a free lock for the first waiter in the queue, which then claims it. A short
//! Lua script reads the contended keys 50 times per second. It sees only a small fraction of the
//! reservations, but its cost does not grow with the server's load. It relies only on the stored
//! format: a reserved key holds a token of the waiter's process, followed by ` reserved`.

use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use redis::{Client, RedisResult};
use tests::clock::now_ns;
use tests::history::Interval;
use tests::managers::patient_config;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::contests::Contest;
use crate::workload::process_of;

const INTERVAL: Duration = Duration::from_millis(20);
const RECONNECT_INTERVAL: Duration = Duration::from_millis(500);
/// The longest time for which Redis keeps a free lock reserved for a waiter, in nanoseconds.
const RESERVATION: u64 = 1_000_000_000;

/// A Lua script that returns a `(key, value)` pair for each reservation. The keys are passed in
/// `ARGV` rather than `KEYS`, because a Cluster node owns only some of them. `redis.pcall` ignores
/// the errors for the other keys.
const SCRIPT: &str = "local found = {}
for _, key in ipairs(ARGV) do
  local values = redis.pcall('GET', key)
  values = type(values) == 'table' and redis.pcall('ZRANGE', key, 0, -1) or {values}
  for _, value in ipairs(values) do
    if value and string.find(value, ' reserved ', 1, true) then
      found[#found + 1] = {key, value}
    end
  end
end
return found";

/// A reservation that the sampler found in Redis.
#[derive(Clone)]
pub(crate) struct Reservation {
    pub(crate) key: String,
    pub(crate) value: String,
    /// The `now_ns` timestamps at which the sampling script was sent and its reply arrived. The
    /// reservation existed at some moment between them.
    pub(crate) seen: RangeInclusive<u64>,
}

impl Reservation {
    /// Returns the critical section that claimed this reservation, if any. That is the next section
    /// of the process that the lock was reserved for, provided that its call was already waiting
    /// and that it started before the reservation could expire. `sections` must be the sections of
    /// the reserved key, sorted by start time.
    pub(crate) fn claim<'a>(&self, sections: &[&'a Interval]) -> Option<&'a Interval> {
        let later =
            &sections[sections.partition_point(|section| section.start < *self.seen.start())..];
        let mut in_time = later
            .iter()
            .take_while(|section| section.start < self.seen.end() + RESERVATION);
        let next = in_time.find(|section| process_of(&section.token) == process_of(&self.value))?;
        next.call
            .is_some_and(|call| call.at < *self.seen.end())
            .then_some(next)
    }
}

/// Polls servers for reservations in background tasks, which stop when it is dropped.
#[derive(Default)]
pub(crate) struct Sampler {
    tasks: JoinSet<()>,
    found: Arc<Mutex<Vec<Reservation>>>,
}

impl Sampler {
    /// Polls whichever server listens on this port.
    pub(crate) fn watch(&mut self, port: u16) {
        let client = Client::open(("127.0.0.1", port)).expect("the address is valid");
        let found = Arc::clone(&self.found);
        self.tasks.spawn(async move {
            // Reconnect after an error, because injected faults cause errors. This cannot hide a
            // broken sampler: a run without samples is reported as inconclusive.
            while sample(&client, &found).await.is_err() {
                sleep(RECONNECT_INTERVAL).await;
            }
        });
    }

    pub(crate) fn reservations(&self) -> Vec<Reservation> {
        self.found
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }
}

/// Polls one server for reservations and adds them to `found`, until a request fails.
async fn sample(client: &Client, found: &Mutex<Vec<Reservation>>) -> RedisResult<()> {
    let mut connection = client
        .get_multiplexed_async_connection_with_config(&patient_config())
        .await?;
    let mut command = redis::cmd("EVAL");
    command.arg(SCRIPT).arg(0).arg(Contest::all_keys());
    loop {
        let sent = now_ns();
        let reply: Vec<(String, String)> = command.query_async(&mut connection).await?;
        let seen = sent..=now_ns();
        let reservations = reply.into_iter().map(|(key, value)| Reservation {
            key,
            value,
            seen: seen.clone(),
        });
        found
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .extend(reservations);
        sleep(INTERVAL).await;
    }
}
