//! The search of `ls` and `watch`.

use std::io::{IsTerminal as _, stderr};
use std::time::{Duration, Instant};

use lock_runtime::TopologyKind::{Cluster, Quorum};
use lock_runtime::{LockError, LockManager, StoredLock};
use tokio::time::timeout;

use crate::failure::report;

/// Redis scans all keys whatever the pattern, which takes long on a large or distant server. A node
/// that does not respond is skipped after its response timeout.
const TIME_LIMIT: Duration = Duration::from_mins(5);
/// A scan that takes longer is reported, because it misses the locks that end meanwhile.
const REPORT_AFTER: Duration = Duration::from_secs(3);

/// Returns the matching locks, and the reasons why some may be missing.
pub(crate) async fn scan(
    locks: &LockManager,
    pattern: &str,
    most: usize,
) -> Result<(Vec<StoredLock>, Vec<String>), LockError> {
    let began = Instant::now();
    let listing = locks.list(pattern).most(most).within(TIME_LIMIT);
    let mut listing = listing.into_future();
    let found = if let Ok(found) = timeout(REPORT_AFTER, &mut listing).await {
        found?
    } else {
        if stderr().is_terminal() {
            report("still scanning the keys in Redis; press Ctrl-C to stop");
        }
        listing.await?
    };
    let has_several_nodes = matches!(locks.topology().kind, Cluster | Quorum);
    let (listed, took) = (found.locks.len(), began.elapsed());
    let reasons = [
        (!found.are_all).then(|| why_incomplete(listed, most, took, has_several_nodes)),
        (took > REPORT_AFTER).then(|| {
            let seconds = took.as_secs();
            format!("the scan took {seconds} s, so locks that are held for less may be missing")
        }),
    ];
    Ok((found.locks, reasons.into_iter().flatten().collect()))
}

/// The library does not give the reason, and omits the locks that were released after the scan. So
/// the scan can have reached `most` although fewer locks are listed.
fn why_incomplete(listed: usize, most: usize, took: Duration, has_several_nodes: bool) -> String {
    if listed < most && took >= TIME_LIMIT {
        let limit = humantime::format_duration(TIME_LIMIT);
        format!("the scan stopped at its time limit of {limit} (run it closer to Redis)")
    } else if listed >= most || listed > 0 && !has_several_nodes {
        "there are more locks (narrow the pattern or raise --most)".to_owned()
    } else {
        format!(
            "a node did not respond or cannot be scanned, or the scan stopped at {most} keys and \
             some have been released since"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warning_advises_only_on_the_limit_that_was_reached() {
        for (listed, took, has_several_nodes, expected) in [
            (10, TIME_LIMIT / 2, true, "--most"),
            (9, TIME_LIMIT / 2, false, "--most"),
            (9, TIME_LIMIT, false, "time limit"),
            (9, TIME_LIMIT / 2, true, "did not respond"),
            // twemproxy has no `SCAN`.
            (0, TIME_LIMIT / 2, false, "cannot be scanned"),
        ] {
            let reason = why_incomplete(listed, 10, took, has_several_nodes);
            assert!(reason.contains(expected), "{reason}");
            assert_eq!(reason.contains("--most"), expected == "--most", "{reason}");
        }
    }
}
