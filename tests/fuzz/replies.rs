//! Fuzzes the handling of replies, through a user-supplied connection that has no server.

use std::collections::VecDeque;
use std::future::ready;
use std::sync::{Arc, Mutex};

use lock_runtime::{LockManager, OnDrop};
use redis::aio::ConnectionLike;
use redis::{Cmd, Pipeline, RedisFuture, Value};
use tokio::runtime;
use tokio::time::timeout;

use crate::calls::{Call, LONG, inspect, read_error};

const MAX_DEPTH: usize = 4;

/// Returns the given replies in order, and then 0, which ends every cleanup.
#[derive(Clone)]
struct Scripted(Arc<Mutex<VecDeque<Value>>>);

impl Scripted {
    fn reply(&self) -> Value {
        self.0.lock().unwrap().pop_front().unwrap_or(Value::Int(0))
    }
}

impl ConnectionLike for Scripted {
    fn req_packed_command<'a>(&'a mut self, _: &'a Cmd) -> RedisFuture<'a, Value> {
        Box::pin(ready(Ok(self.reply())))
    }

    fn req_packed_commands<'a>(
        &'a mut self,
        _: &'a Pipeline,
        _: usize,
        count: usize,
    ) -> RedisFuture<'a, Vec<Value>> {
        Box::pin(ready(Ok((0..count).map(|_| self.reply()).collect())))
    }

    fn get_db(&self) -> i64 {
        0
    }
}

/// Fuzzes the replies to an acquisition, an extension, a release and an inspection. The calls must
/// finish, and must not acquire a lock that no reply grants.
///
/// The first line selects the call, and each further line is a reply: `!ERR text`, or values that
/// are separated by commas, as in `[,1,900,text,]`. An `x` makes a string of the number after it.
pub fn replies(data: &[u8]) {
    let (call, lines) = Call::parse(data);
    let replies: VecDeque<_> = lines.map(parse_reply).collect();
    let has_grant = replies.iter().any(|reply| match reply {
        Value::Array(parts) => matches!(parts[..], [Value::Int(0), Value::Int(_), ..]),
        reply => *reply == Value::Okay,
    });
    let calls = async {
        let locks = LockManager::builder().build_on(Scripted(Arc::new(Mutex::new(replies))));
        match call.request(&locks).acquire(OnDrop::Release).await {
            Ok(guard) => {
                assert!(has_grant);
                guard.extend(LONG).await.inspect_err(read_error).ok();
                guard.release().await;
            }
            Err(error) => read_error(&error),
        }
        inspect(&locks).await.inspect_err(read_error).ok();
    };
    let runtime = runtime::Builder::new_current_thread()
        .enable_all()
        .start_paused(true)
        .build()
        .unwrap();
    runtime.block_on(async { timeout(LONG * 10, calls).await.unwrap() });
}

fn parse_reply(line: &[u8]) -> Value {
    match line.strip_prefix(b"!") {
        Some(error) => {
            redis::parse_redis_value(&[b"-", error, b"\r\n"].concat()).unwrap_or(Value::Nil)
        }
        None => parse_value(&mut line.split(|byte| *byte == b','), 0).unwrap_or(Value::Nil),
    }
}

/// Returns `None` at the end of an array.
fn parse_value<'a>(words: &mut impl Iterator<Item = &'a [u8]>, depth: usize) -> Option<Value> {
    Some(match words.next()? {
        b"]" => return None,
        b"[" if depth < MAX_DEPTH => {
            Value::Array(std::iter::from_fn(|| parse_value(words, depth + 1)).collect())
        }
        b"ok" => Value::Okay,
        b"nil" => Value::Nil,
        [b'x', text @ ..] => Value::BulkString(text.to_vec()),
        word => String::from_utf8_lossy(word)
            .parse()
            .map_or_else(|_| Value::BulkString(word.to_vec()), Value::Int),
    })
}
