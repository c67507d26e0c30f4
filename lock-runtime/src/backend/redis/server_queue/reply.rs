//! The replies of the queue script.

use std::time::Duration;

use redis::{Value, from_redis_value_ref};

use crate::backend::Watch;
use crate::backend::redis::reply::{parse_named_holder, time_left};
use crate::types::holder::Holder;
use crate::waiting::retry::QueuePosition;
use crate::waiting::turn::OtherWaiters;
use crate::waiting::urgency::Urgency;

pub(super) enum QueueReply {
    /// A hand-off has made no request, because the lock was not held or has moved to another node.
    NotRequested,
    Granted(QueueGrant),
    /// The key at this index is held. There is a position if the caller is queued.
    Held(usize, Watch, Option<QueuePosition>),
    /// The caller's only key is held, and the application uses the name of its queue.
    NoQueue(Watch),
}

#[derive(Clone, Copy)]
pub(super) struct QueueGrant {
    pub(super) fence: Option<u64>,
    pub(super) others: OtherWaiters,
    /// Since when the lock has been held without a break, in ms of the server clock.
    pub(super) since: u64,
    pub(super) server_ms: u64,
}

impl QueueReply {
    /// Parses the reply to a request for this number of keys. Returns `None` if it is malformed.
    pub(super) fn parse(value: &Value, keys: usize) -> Option<Self> {
        match (value, value.as_sequence().unwrap_or_default()) {
            (Value::Int(0 | 1), _) => Some(Self::NotRequested),
            (_, [Value::Int(0), Value::Int(fence), fields @ ..]) => {
                Some(Self::Granted(Fields(fields).grant(*fence)))
            }
            (_, [Value::Int(number), Value::Int(left), fields @ ..]) => {
                let key = usize::try_from(*number).ok()?.checked_sub(1)?;
                (key < keys).then(|| Fields(fields).refusal(key, time_left(*left)))
            }
            _ => None,
        }
    }
}

/// The named part of a reply: pairs of a name and a value.
#[derive(Clone, Copy)]
struct Fields<'a>(&'a [Value]);

impl<'a> Fields<'a> {
    fn grant(self, fence: i64) -> QueueGrant {
        let urgency = match (self.is_set("short_wait"), self.is_set("no_slack")) {
            (true, _) => Urgency::ShortWait,
            (_, true) => Urgency::NoSlack,
            _ => Urgency::Slack,
        };
        let count = self.number("others_wait").unwrap_or(0);
        QueueGrant {
            fence: u64::try_from(fence).ok().filter(|fence| *fence > 0),
            others: OtherWaiters { count, urgency },
            since: self.number("since").unwrap_or(0),
            server_ms: self.number("now").unwrap_or(0),
        }
    }

    fn refusal(self, key: usize, expires_in: Option<Duration>) -> QueueReply {
        let holder = self.get("holder").and_then(Value::as_sequence);
        let holder = parse_named_holder(holder.unwrap_or_default(), expires_in);
        let head_expires_in = self.number("head_expires").map(Duration::from_millis);
        let position = self.number("ahead").map(|ahead| QueuePosition {
            ahead,
            holder_queues: self.is_set("holder_queues"),
            retry_in: [expires_in, head_expires_in][usize::from(ahead > 0)],
            is_reserved: holder.as_deref().is_some_and(Holder::is_reservation),
            is_left_free: self.is_set("left_free"),
        });
        let holders = self.get("holders").map(from_redis_value_ref);
        let watch = Watch {
            expires_in,
            holder,
            holders: holders.and_then(Result::ok).unwrap_or_default(),
            ..Watch::default()
        };
        if self.is_set("no_queue") {
            return QueueReply::NoQueue(watch);
        }
        QueueReply::Held(key, watch, position)
    }

    fn get(self, name: &str) -> Option<&'a Value> {
        self.0.chunks(2).find_map(|pair| match pair {
            [Value::BulkString(field), value] if field == name.as_bytes() => Some(value),
            _ => None,
        })
    }

    fn number<T: TryFrom<i64>>(self, name: &str) -> Option<T> {
        match self.get(name)? {
            Value::Int(number) => T::try_from(*number).ok(),
            _ => None,
        }
    }

    fn is_set(self, name: &str) -> bool {
        self.number::<i64>(name).is_some_and(|number| number > 0)
    }
}
