//! Connection URLs that worked in a released version still connect.

mod schemes_and_ignored_options;
mod settings_in_options;

use std::time::Duration;

use lock_runtime::LockManagerBuilder;
use tests::events::Recorder;
use tests::locks::hold;
use tests::server::RedisServer;

/// Acquires and releases a lock. Returns the warnings about the URL, or why the lock was not in
/// `database`.
async fn try_url(
    builder: LockManagerBuilder,
    url: &str,
    server: &RedisServer,
    database: u8,
) -> Result<Vec<String>, String> {
    let (events, _installed) = Recorder::install();
    let locks = builder
        .connect(url)
        .await
        .map_err(|error| error.to_string())?;
    let guard = hold(locks.lock("order:1", Duration::from_mins(1))).await;
    let keyspace: String = server.call(&["INFO", "keyspace"]).await;
    guard.release().await;
    if !keyspace.contains(&format!("db{database}:keys=1")) {
        return Err(keyspace);
    }
    let warnings = events
        .events()
        .into_iter()
        .filter(|event| event.field("outcome") == "ignored_option");
    Ok(warnings.map(|event| format!("{event:?}")).collect())
}
