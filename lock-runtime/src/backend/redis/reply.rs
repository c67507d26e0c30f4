//! Parses the replies of lock commands. Each script documents its result in its own file.

use std::time::Duration;

use redis::Value;

use crate::backend::{AcquireReply, BackgroundOutcome, LockTarget, Released, Wakeup, Watch};
use crate::client::connection::tracking::Changes;
use crate::client::error::{
    Failure, has_changed_nothing, is_forbidden_to_scripts, is_wrong_type, unexpected,
};
use crate::types::error::{StoreError, StoreErrorKind};
use crate::types::holder::Holder;
use crate::util::excerpt;

/// Parses the reply to `SET NX` or to an acquire script.
///
/// A waiter watches only the key that is held, because its own request writes to any that are
/// absent (`probe` in `prelude.lua`).
pub(crate) fn parse_attempt(
    value: &Value,
    changed: Option<Changes>,
) -> Result<AcquireReply, StoreError> {
    let numbers = match value {
        Value::Okay => return Ok(AcquireReply::Granted { fence: None }),
        Value::Nil => {
            return Ok(AcquireReply::Held {
                key: 0,
                watch: Watch::default(),
            });
        }
        Value::Array(parts) => match &parts[..] {
            [Value::Int(index), Value::Int(number), holder @ ..] => usize::try_from(*index)
                .ok()
                .map(|index| (index, *number, holder)),
            _ => None,
        },
        _ => None,
    };
    match numbers {
        Some((0, fence, _)) => Ok(AcquireReply::Granted {
            fence: u64::try_from(fence).ok().filter(|fence| *fence > 0),
        }),
        Some((index, left, holder)) => {
            let expires_in = time_left(left);
            let holder = parse_named_holder(holder, expires_in);
            let wakeup = Wakeup::on(changed.map(|changes| changes.key(index - 1)));
            Ok(AcquireReply::Held {
                key: index - 1,
                watch: Watch {
                    expires_in,
                    holder,
                    wakeup,
                    ..Watch::default()
                },
            })
        }
        None => Err(unexpected(value)),
    }
}

/// Converts a `PTTL` result. Returns `None` for a key without an expiry.
pub(crate) fn time_left(millis: i64) -> Option<Duration> {
    u64::try_from(millis).ok().map(Duration::from_millis)
}

/// Parses the holder at the end of a rejection: the value's length and prefix, or the type of a key
/// that is not a lock. Returns `None` for a shared lock.
pub(crate) fn parse_named_holder(
    parts: &[Value],
    expires_in: Option<Duration>,
) -> Option<Box<Holder>> {
    let holder = match parts {
        [Value::Int(length), Value::BulkString(beginning)] => {
            let length = usize::try_from(*length).unwrap_or(usize::MAX);
            Holder::of_value(beginning, length, expires_in)
        }
        [Value::BulkString(name)] => Holder::of_type(String::from_utf8_lossy(name), expires_in),
        _ => return None,
    };
    Some(Box::new(holder))
}

/// Returns `true` if an acquisition or extension was rejected, so that replicas have nothing to
/// acknowledge.
pub(crate) fn is_refusal(reply: &Value) -> bool {
    match reply {
        Value::Nil | Value::Int(0) | Value::ServerError(_) => true,
        Value::Array(parts) => {
            matches!(parts[..], [Value::Int(index), Value::Int(_), ..] if index > 0)
        }
        _ => false,
    }
}

/// Parses the reply to a background release. An error counts as `Unsent` only if it proves that
/// nothing was released.
pub(crate) fn parse_background_release(reply: Result<Value, Failure>) -> BackgroundOutcome {
    match reply {
        Ok(value) => match parse_release(&value) {
            Ok(None) => BackgroundOutcome::Done,
            Ok(Some(_)) => BackgroundOutcome::Lost,
            Err(_) => BackgroundOutcome::Unanswered,
        },
        Err(Failure::Reply(error)) if is_wrong_type(&error) => BackgroundOutcome::Lost,
        Err(Failure::Reply(error)) if has_changed_nothing(&error) => BackgroundOutcome::Unsent,
        Err(_) => BackgroundOutcome::Unanswered,
    }
}

/// The result of a queued release whose token was waiting for the lock instead of holding it.
const WAITED: i64 = 2;

/// Parses the reply to a release. Returns the index of the first key that did not hold the token.
pub(crate) fn parse_release(reply: &Value) -> Result<Option<usize>, StoreError> {
    match reply {
        Value::Int(1) => Ok(None),
        Value::Int(0 | WAITED) => Ok(Some(0)),
        Value::Array(others) => match others.first() {
            None => Ok(None),
            Some(Value::Int(index)) => Ok(usize::try_from(index.saturating_sub(1)).ok()),
            Some(_) => Err(unexpected(reply)),
        },
        _ => Err(unexpected(reply)),
    }
}

/// Reduces the reply to a hand-off through the wait queue to that of its release. Other replies are
/// unchanged.
///
/// The script reports the next caller's attempt, in two or more fields, only if it has released the
/// lock. Only a plain lock is handed off, and its release lists at most one key.
pub(crate) fn release_of_handoff(target: &LockTarget, reply: Value) -> Value {
    match reply {
        Value::Array(fields) if target.is_plain() && fields.len() > 1 => Value::Int(1),
        reply => reply,
    }
}

/// Parses the reply to a cleanup release. Returns whether any key held the token, or an error if
/// that is unknown.
pub(crate) fn parse_undo(reply: Result<Value, Failure>, keys: usize) -> Result<bool, StoreError> {
    match reply {
        Ok(Value::Array(others)) => Ok(others.len() < keys),
        Ok(Value::Int(WAITED)) => Ok(true),
        Ok(value) => parse_release(&value).map(|lost| lost.is_none()),
        Err(Failure::Reply(error)) if is_wrong_type(&error) => Ok(false),
        // The acquire script was denied at the same command, so it set nothing.
        Err(Failure::Reply(error)) if is_forbidden_to_scripts(&error) => Ok(false),
        Err(failure) => Err(failure.into()),
    }
}

/// Parses the reply to an extension or a check. Returns whether every key holds the token.
pub(crate) fn parse_held(reply: Result<Value, Failure>) -> Result<bool, StoreError> {
    match reply {
        Ok(Value::Int(held)) => Ok(held == 1),
        Ok(value) => Err(unexpected(&value)),
        Err(Failure::Reply(error)) if is_wrong_type(&error) => Ok(false),
        Err(failure) => Err(failure.into()),
    }
}

/// Parses the reply of the script that reads a key's value.
pub(crate) fn parse_holder(reply: &Value) -> Result<Released, StoreError> {
    match reply {
        Value::Nil => Ok(Released::Expired),
        // The release read a stale replica, or a late acquire request set the key after it. The
        // error causes a retry.
        Value::Int(1) => Err(StoreError::new(
            StoreErrorKind::Refused,
            "the key still holds the token after its release",
        )),
        Value::Array(pair) => match &pair[..] {
            [Value::Int(length), Value::BulkString(beginning)] => {
                let length = usize::try_from(*length).unwrap_or(usize::MAX);
                Ok(Released::HeldByOther(Some(excerpt::of_value(
                    beginning, length,
                ))))
            }
            _ => Err(unexpected(reply)),
        },
        _ => Err(unexpected(reply)),
    }
}

/// Converts the failure of an acquire request, which may be the error of `shared_acquire.lua`.
pub(super) fn acquire_error(failure: Failure) -> StoreError {
    match failure {
        Failure::Reply(error) if error.to_string().contains("SET NX overwrites a sorted set") => {
            StoreError::overwrites_shared_locks()
        }
        failure => failure.into(),
    }
}

#[cfg(test)]
mod tests {
    use std::mem::discriminant;

    use super::*;
    use crate::client::tests::error;
    use redis::Parser;

    #[test]
    fn background_release_replies_map_to_outcomes() {
        let refused = |reply| Err(Failure::Reply(error(reply)));
        for (answer, outcome) in [
            (
                refused("WRONGTYPE Operation against a key"),
                BackgroundOutcome::Lost,
            ),
            (
                refused("NOSCRIPT No matching script."),
                BackgroundOutcome::Unsent,
            ),
            (
                refused("READONLY You can't write against a read only replica."),
                BackgroundOutcome::Unsent,
            ),
            (
                refused("OOM command not allowed when used memory > 'maxmemory'."),
                BackgroundOutcome::Unsent,
            ),
            (
                refused("ERR the proxy has given up"),
                BackgroundOutcome::Unanswered,
            ),
            (
                Err(Failure::Closed(std::io::Error::other("closed").into())),
                BackgroundOutcome::Unanswered,
            ),
        ] {
            assert_eq!(
                discriminant(&parse_background_release(answer)),
                discriminant(&outcome)
            );
        }
    }

    #[test]
    fn rejection_needs_no_replicas() {
        let array =
            |numbers: &[i64]| Value::Array(numbers.iter().copied().map(Value::Int).collect());
        let moved = Parser::new().parse_value(&b"-MOVED 1 a:1\r\n"[..]).unwrap();
        assert!(
            [Value::Nil, Value::Int(0), array(&[1, 500]), moved]
                .iter()
                .all(is_refusal)
        );
        assert!(
            ![Value::Okay, Value::Int(1), array(&[0, 0])]
                .iter()
                .any(is_refusal)
        );
    }

    #[test]
    fn cleanup_replies_are_parsed() {
        let ok = |value| parse_undo(Ok(value), 2).unwrap();
        assert!(ok(Value::Int(1)));
        assert!(!ok(Value::Int(0)));
        assert!(ok(Value::Array(vec![Value::Int(2)])));
        assert!(!ok(Value::Array(vec![Value::Int(1), Value::Int(2)])));
        assert!(!parse_undo(Err(error("WRONGTYPE Operation against a key").into()), 1).unwrap());
        assert!(parse_undo(Err(error("LOADING Redis is loading").into()), 1).is_err());
        assert!(parse_undo(Err(error("NOPERM no").into()), 1).is_err());
        for forbidden in [
            "ERR Error running script (call to f_1a2b): @user_script:1: @user_script: 1: The user executing the script can't \
             run this command or subcommand",
            "ERR The user executing the script can't run this command or subcommand script: 1a2b, on @user_script:8.",
            "ERR ACL failure in script: User locks has no permissions to run the 'time' command script: 1a2b, on @user_script:1.",
            "ERR ACL failure in script: User locks has no permissions to run the 'zadd' command script: on @user_script:1.",
        ] {
            assert!(
                !parse_undo(Err(error(forbidden).into()), 1).unwrap(),
                "{forbidden}"
            );
        }
    }

    #[test]
    fn multi_key_release_reports_the_first_lost_key() {
        assert_eq!(
            parse_release(&Value::Array(vec![Value::Int(2), Value::Int(3)])).unwrap(),
            Some(1)
        );
    }

    /// Guarantee 4: a late reply may belong to a release or to a hand-off.
    #[test]
    fn late_reply_counts_as_released_only_if_every_key_was_held() {
        let array =
            |numbers: &[i64]| Value::Array(numbers.iter().copied().map(Value::Int).collect());
        for (keys, reply, is_released) in [
            (1, Value::Int(1), true),
            (1, Value::Int(0), false),
            (1, Value::Int(WAITED), false),
            (1, array(&[]), true),
            (1, array(&[1]), false),
            (1, array(&[0, 0]), true),
            (1, array(&[1, 500]), true),
            (2, array(&[1, 2]), false),
        ] {
            let mut target = crate::backend::redis::tests::target("a");
            target.keys.resize(keys, "b".into());
            let lost = parse_release(&release_of_handoff(&target, reply.clone()));
            assert_eq!(lost.unwrap().is_none(), is_released, "{reply:?}");
        }
    }

    /// Guarantee 1.
    #[test]
    fn unexpected_reply_neither_grants_nor_extends_a_lease() {
        for reply in ["+QUEUED", ":2", ":-1", "*0", "*1\r\n:0", "*2\r\n:-1\r\n:0"] {
            let value = redis::parse_redis_value(format!("{reply}\r\n").as_bytes()).unwrap();
            assert!(parse_attempt(&value, None).is_err(), "{reply}");
            assert_ne!(parse_held(Ok(value)).ok(), Some(true), "{reply}");
        }
    }
}
