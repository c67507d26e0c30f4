//! The cleanup of an [overdue](crate::waiting::overdue) call where the queue script cannot run.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;

use crate::backend::LockTarget;
use crate::backend::redis::RedisBackend;
use crate::backend::redis::command::{LockCommand, Operation, target_of};
use crate::backend::redis::reply::parse_undo;
use crate::backend::server_queue_entry::reservation_suffix;
use crate::client::request_log::Unlogged;
use crate::client::slots::same_slot;
use crate::client::timeout::Deadline;
use crate::types::error::StoreError;

impl RedisBackend {
    /// Cleans up after an overdue call with one command for each key, because Redis rejects scripts
    /// with several keys while their slot migrates. Returns whether a key held the token.
    pub(super) async fn undo_each_key(
        &self,
        target: &LockTarget,
        retention: Duration,
        deadline: Deadline,
    ) -> Result<bool, StoreError> {
        let value = format!("{}{}", target.token, reservation_suffix(target)).into();
        let only = |key: Arc<str>, token: &Arc<str>| LockTarget {
            token: Arc::clone(token),
            ..target_of(key)
        };
        let undo = |key: &Arc<str>| {
            // The queue comes first, so that its entry does not turn into a reservation afterwards.
            let places = [same_slot("queue", key).into(), Arc::clone(key)];
            let places = places.map(|key| only(key, &value));
            let lock = only(Arc::clone(key), &target.token);
            async move {
                for place in &places {
                    // An entry or a reservation expires soon, so an error must not delay the release.
                    let withdraw = LockCommand::new(place, Operation::Withdraw);
                    self.client
                        .execute(&withdraw, &Unlogged, &[], deadline)
                        .await
                        .ok();
                }
                let release = LockCommand::release(&lock, retention);
                let reply = self
                    .client
                    .execute(&release, &Unlogged, &[], deadline)
                    .await;
                parse_undo(reply.map(|reply| reply.value), 1)
            }
        };
        let found = join_all(target.keys.iter().map(undo)).await;
        found.into_iter().try_fold(false, |any, it| Ok(it? || any))
    }
}
