//! Renews a batch of leases.

use std::pin::pin;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use redis::{RedisResult, Value};
use tokio::time::Instant;

use super::command::{LockCommand, Operation};
use super::{RedisBackend, reply};
use crate::backend::{Extended, InDoubt, LockTarget};
use crate::client::connection::external::External;
use crate::client::error::{Failure, has_changed_nothing, is_no_script};
use crate::client::script::ScriptForm;
use crate::client::script_access::is_denial;
use crate::client::timeout::{Deadline, await_until};
use crate::types::error::{StoreError, StoreErrorKind};

impl RedisBackend {
    /// Renews each target with a request of its own. The connection batches them.
    pub(super) async fn renew_all(&self, targets: &[&LockTarget], deadline: Deadline) -> Extended {
        // An external connection does not batch, and a pool would need a connection for each
        // request.
        if let Some(external) = self.client.router.external() {
            let Some(replies) = renew_external(external, targets, deadline).await else {
                return Extended {
                    answers: vec![Err(deadline.error()); targets.len()],
                    resent: true,
                };
            };
            let answers = replies
                .into_iter()
                .map(|reply| reply::parse_held(reply.map_err(Failure::from)));
            return Extended {
                answers: answers.collect(),
                resent: false,
            };
        }
        let renew = |(index, target): (usize, _)| {
            self.renew(target, deadline)
                .map(move |reply| (index, reply))
                .boxed()
        };
        let mut renewals: FuturesUnordered<_> =
            targets.iter().copied().enumerate().map(renew).collect();
        // Some targets may have moved to a stalled node. After the first reply, they must not use
        // up the leases of the others.
        let patience = self.client.response_timeout.min(deadline.timeout() / 2);
        let mut answers = vec![None; targets.len()];
        let mut resent = false;
        let mut next = renewals.next().await;
        while let Some((index, (held, may_arrive_late))) = next {
            answers[index] = Some(held);
            resent |= may_arrive_late;
            next = await_until(Instant::now() + patience, pin!(renewals.next()))
                .await
                .flatten();
        }
        resent |= !renewals.is_empty();
        let timed_out = || Err(Deadline::start(patience).error());
        Extended {
            answers: answers
                .into_iter()
                .map(|answer| answer.unwrap_or_else(timed_out))
                .collect(),
            resent,
        }
    }

    /// Returns whether the target is still held, and whether an attempt may still reach the server.
    async fn renew(
        &self,
        target: &LockTarget,
        deadline: Deadline,
    ) -> (Result<bool, StoreError>, bool) {
        let in_doubt = InDoubt::default();
        let request = LockCommand::new(target, Operation::Renew);
        let reply = self
            .client
            .execute(&request, &in_doubt, &[], deadline)
            .await;
        // These replies leave their attempt in doubt, but it cannot be executed later.
        let is_replied = match &reply {
            Err(Failure::Reply(error)) => !has_changed_nothing(error),
            Err(Failure::Store(error)) => error.kind() == StoreErrorKind::NotReplicated,
            _ => false,
        };
        (
            reply::parse_held(reply.map(|reply| reply.value)),
            in_doubt.requests().len() > usize::from(is_replied),
        )
    }
}

/// Renews the targets in one pipeline. Returns `None` on a timeout.
pub(super) async fn renew_external(
    external: &External,
    targets: &[&LockTarget],
    deadline: Deadline,
) -> Option<Vec<RedisResult<Value>>> {
    let keys: Vec<&str> = targets.iter().map(|target| &*target.keys[0]).collect();
    let send = |form| {
        let commands = targets
            .iter()
            .map(|target| LockCommand::new(target, Operation::Renew).command(form))
            .collect();
        let left = deadline.at().saturating_duration_since(Instant::now());
        external.send_all(&keys, commands, Instant::now() + left * 3 / 4)
    };
    let renew = async {
        let replies = send(ScriptForm::Hash).await;
        let needs_text = |error| is_no_script(error) || is_denial(ScriptForm::Hash, error);
        let lacks_script = replies
            .iter()
            .any(|reply| reply.as_ref().is_err_and(needs_text));
        if lacks_script {
            send(ScriptForm::Text).await
        } else {
            replies
        }
    };
    await_until(deadline.at(), pin!(renew)).await
}
