//! Confirms a multi-key grant behind a proxy.
//!
//! A proxy routes a script by its first key, and may rewrite only that key. The script can
//! therefore write the other keys where no other caller looks for them. So each of them is checked
//! with a separate request, which the proxy treats like any other caller's request for that key.
//!
//! The lease still starts with the acquire request, so the confirmation is part of it.
//! Its requests are therefore sent together, even if the connection is behind.
//!
//! | Result | Effect |
//! |---|---|
//! | Every key has the token | The grant stands. On a quorum, only a server with such a grant has a vote, also in renewals, checks and the release. |
//! | A key lacks it, and the release finds all keys | `InvalidKey`, because the release takes the route of the grant |
//! | A key lacks it, and the release misses one too | `Unavailable`, because the key was lost. If a quorum has a majority anyway, it does not restore the keys on this server. |
//! | On a quorum, the grant arrives after the release has begun, or after a repair has missed a key | The keys are not checked. The grant gives the server no vote, and is released with the lock. |
//! | An error, a timeout or a cancellation | The grant remains in doubt. A waiter's retry takes it over, or the cleanup undoes it on the grant's connection. After an error reply, that cleanup is throttled. |

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, try_join_all};

use super::command::{LockCommand, Operation};
use super::{RedisBackend, reply};
use crate::backend::{InDoubt, LockTarget, SentRequest, Settled, request_id};
use crate::client::connection::Connection;
use crate::client::request_log::Unlogged;
use crate::client::timeout::Deadline;
use crate::types::error::{Retry, StoreError, StoreErrorKind};
use crate::util::collections::OneOrMany;

/// Stands for a grant in its token's record until it is confirmed, so that it is undone after a
/// cancellation or an error.
///
/// The undo uses the grant's connection. An idle one would be silent while the server is slow, so it
/// would be replaced, which adds to the load.
struct Unconfirmed(Connection);

impl SentRequest for Unconfirmed {
    fn settle<'a>(&'a self, target: &'a LockTarget, retention: Duration) -> BoxFuture<'a, Settled> {
        self.0.kind().settle(target, retention)
    }

    fn given_up(&self, response_timeout: Duration) -> BoxFuture<'_, ()> {
        SentRequest::given_up(&**self.0.kind(), response_timeout)
    }

    fn slow_after(&self, response_timeout: Duration) -> Option<Duration> {
        self.0.kind().slow_after(response_timeout)
    }

    fn is_grant(&self) -> bool {
        true
    }
}

impl RedisBackend {
    /// Fails unless every caller will find the keys that have just been granted. After an error, they
    /// have been released or are left to the cleanup of `in_doubt`.
    ///
    /// If `in_doubt` is closed, nothing is checked, and the grant is good only for releasing the keys.
    pub(super) async fn confirm(
        &self,
        target: &LockTarget,
        connection: &Connection,
        in_doubt: &InDoubt,
    ) -> Result<(), StoreError> {
        // This grant includes an earlier one whose confirmation has failed.
        if let Some(earlier) = in_doubt.requests().iter().find(|it| it.is_grant()) {
            in_doubt.answered(request_id(earlier));
        }
        let grant = Arc::new(Unconfirmed(connection.clone()));
        let id = request_id(&grant);
        if in_doubt.sent(grant).is_err() {
            // The quorum has closed the record, or a concurrent repair has not found a key. An error
            // would hide the grant, so that nothing would release it.
            return Ok(());
        }
        let (others, deadline) = (&target.keys[1..], self.client.deadline());
        let checks = others.iter().map(|key| self.holds(target, key, deadline));
        let held = try_join_all(checks).await.inspect_err(|error| {
            // After a proxy's timeout, an immediate undo would keep a slow server overloaded.
            if error.kind() == StoreErrorKind::Refused {
                in_doubt.failed();
                in_doubt.replied(id);
            }
        })?;
        let Some(missing) = held.iter().position(|held| !held) else {
            in_doubt.answered(id);
            return Ok(());
        };
        // A delayed release would delete the keys of a later grant, so the token is used up.
        in_doubt.close();
        let release = LockCommand::release(target, Duration::ZERO);
        let released = self.execute(release, &InDoubt::default()).await;
        let released =
            released.map_err(|error| StoreError::from(error).with_retry(Retry::Never))?;
        let lost = reply::parse_release(&released.value)?;
        in_doubt.answered(id);
        // The release takes the same route as the grant. If it finds every key, none was lost.
        Err(match lost {
            None => StoreError::misplaced_key(&others[missing]),
            Some(_) => StoreError::new(
                StoreErrorKind::TooLate,
                "the lock was granted, but a key expired or was lost before it was confirmed",
            ),
        })
    }

    /// Returns `true` if a request for `key` alone finds the target's token.
    async fn holds(
        &self,
        target: &LockTarget,
        key: &Arc<str>,
        deadline: Deadline,
    ) -> Result<bool, StoreError> {
        let alone = LockTarget {
            keys: OneOrMany::from([Arc::clone(key)]),
            token: Arc::clone(&target.token),
            ..*target
        };
        let check = LockCommand::new(&alone, Operation::Confirm);
        // It changes nothing, so it needs no cleanup.
        let reply = self.client.execute(&check, &Unlogged, &[], deadline).await;
        reply::parse_held(reply.map(|reply| reply.value))
    }
}
