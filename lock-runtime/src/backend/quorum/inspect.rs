//! Inspects and searches for locks on a quorum.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use tokio::time::Instant;

use super::Quorum;
use super::members::{Members, Replies};
use super::tally::{count, failure};
use crate::backend::key_state::{Content, InspectResult, KeyState, Matches};
use crate::types::error::StoreError;

/// The state of each key on one server.
type Found = Vec<Option<KeyState>>;

/// Returns the value that a majority has at each key, or an error if that depends on a server that
/// did not reply. It waits for a slow server only if that server can change the result.
pub(super) async fn inspect(
    quorum: &Quorum,
    keys: &[Arc<str>],
) -> Result<Vec<InspectResult>, StoreError> {
    let (members, keys) = (&quorum.members, Arc::new(keys.to_vec()));
    let verdicts = |replies: &Replies<Found>| -> Vec<_> {
        (0..keys.len())
            .map(|index| verdict(replies, index, members.majority()))
            .collect()
    };
    let is_decided = |replies: &Replies<Found>| {
        let mut verdicts = verdicts(replies).into_iter();
        verdicts.all(|verdict| !matches!(verdict, Verdict::Undecided))
    };
    let read = quorum.broadcast(
        &keys,
        // A server that failed for any key counts as not having replied.
        |voter, keys| {
            Box::pin(async move { voter.backend().read_keys(keys).await?.into_iter().collect() })
        },
        is_decided,
    );
    let (mut replies, mut pending) = read.await?;
    // A suspected server may have recovered.
    while !is_decided(&replies)
        && let Some((server, reply)) = pending.0.next().await
    {
        replies[server] = Some(reply);
    }
    members.collect_stragglers(&mut replies, &mut pending).await;
    // A request that times out marks its server as suspected, which limits the later ones.
    pending.detach();
    if !is_decided(&replies) && !members.has_majority(&replies) {
        return Err(failure(&replies));
    }
    let result = |verdict| match verdict {
        Verdict::Held(state) => Ok(Some(state)),
        Verdict::Free => Ok(None),
        Verdict::Undecided => Err(failure(&replies)),
    };
    Ok(verdicts(&replies).into_iter().map(result).collect())
}

enum Verdict {
    Held(KeyState),
    Free,
    /// The servers without a successful reply could complete a majority.
    Undecided,
}

/// Returns the state of the key at `index`, on which `needed` servers must agree.
fn verdict(replies: &Replies<Found>, index: usize, needed: usize) -> Verdict {
    let mut by_value: BTreeMap<&str, Vec<&KeyState>> = BTreeMap::new();
    let states = replies.iter().flatten().flatten();
    for state in states.filter_map(|found| found.get(index)?.as_ref()) {
        let value = match &state.content {
            Content::Value(value) | Content::Other(value) => value,
            Content::Shares(..) => "",
        };
        by_value.entry(value).or_default().push(state);
    }
    let agreeing = by_value
        .into_values()
        .max_by_key(Vec::len)
        .unwrap_or_default();
    let missing = replies.len() - count(replies, |_| true);
    // Report the earliest expiry, until which all of these servers have the key.
    match agreeing.iter().min_by_key(|state| state.expires_in) {
        Some(state) if agreeing.len() >= needed => Verdict::Held(KeyState::clone(state)),
        _ if agreeing.len() + missing >= needed => Verdict::Undecided,
        _ => Verdict::Free,
    }
}

/// Returns up to `limit` keys that match `pattern` on any server. The search stops at `until`.
/// It waits for every server.
pub(super) async fn search(
    members: &Members,
    pattern: &str,
    limit: usize,
    until: Instant,
) -> Result<Matches, StoreError> {
    let replies = join_all(
        members
            .iter()
            .map(|member| member.backend.search(pattern, limit, until)),
    )
    .await;
    let mut found = Matches {
        keys: Vec::new(),
        are_all: true,
    };
    for matches in require_majority(members, replies)? {
        found.are_all &= matches.are_all;
        found.keys.extend(matches.keys);
    }
    found.keys.sort_unstable();
    found.keys.dedup();
    found.are_all &= found.keys.len() <= limit;
    found.keys.truncate(limit);
    Ok(found)
}

/// Returns the successful replies, or the last error if fewer than a majority succeeded.
fn require_majority<T>(
    members: &Members,
    replies: impl IntoIterator<Item = Result<T, StoreError>>,
) -> Result<Vec<T>, StoreError> {
    let mut found = Vec::new();
    let mut failure = None;
    for reply in replies {
        match reply {
            Ok(reply) => found.push(reply),
            Err(error) => failure = Some(error),
        }
    }
    match failure {
        Some(error) if found.len() < members.majority() => Err(error),
        _ => Ok(found),
    }
}
