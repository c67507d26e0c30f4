//! The calls that the targets for data from Redis have in common.

use std::hint::black_box;
use std::time::Duration;

use lock_runtime::{Holder, LockError, LockManager, LockRequest};

/// Longer than any run, even on a busy machine.
pub(crate) const LONG: Duration = Duration::from_mins(10);

/// The key that every call needs, without its prefix.
pub(crate) const KEY: &str = "job";

/// The options of a call.
#[derive(Clone, Copy)]
pub(crate) struct Call {
    pub(crate) mode: Mode,
    /// The call waits for a moment, so it uses the scripts for waiters.
    pub(crate) waits: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    Exclusive,
    Shared,
    Permits,
    Fenced,
    SeveralKeys,
}

impl Call {
    /// Splits an input into the call that its first byte selects, and the lines after the first.
    pub(crate) fn parse(data: &[u8]) -> (Self, impl Iterator<Item = &[u8]>) {
        use Mode::{Exclusive, Fenced, Permits, SeveralKeys, Shared};

        let digit = usize::from(data.first().map_or_default(|byte| byte.wrapping_sub(b'0')) % 10);
        let call = Self {
            mode: [Exclusive, Shared, Permits, Fenced, SeveralKeys][digit % 5],
            waits: digit >= 5,
        };
        (call, data.split(|byte| *byte == b'\n').skip(1))
    }

    pub(crate) fn request(self, locks: &LockManager) -> LockRequest {
        let request = match self.mode {
            Mode::Exclusive => locks.lock(KEY, LONG),
            Mode::Shared => locks.lock(KEY, LONG).shared(),
            Mode::Permits => locks.lock(KEY, LONG).permits(3),
            Mode::Fenced => locks.lock(KEY, LONG).fenced(),
            Mode::SeveralKeys => locks.lock_all(["free", KEY], LONG),
        };
        if self.waits {
            request.wait(Duration::from_millis(2))
        } else {
            request
        }
    }
}

/// Inspects and lists the lock, and reads every part of the results.
pub(crate) async fn inspect(locks: &LockManager) -> Result<(), LockError> {
    let inspected = locks.inspect(KEY).await?;
    let listed = locks.list("*").await?;
    for lock in inspected.iter().chain(&listed.locks) {
        black_box((format!("{lock} {lock:?}"), lock.is_kept()));
        lock.holders.iter().for_each(read_holder);
    }
    Ok(())
}

pub(crate) fn read_error(error: &LockError) {
    black_box((format!("{error} {error:?}"), error.key()));
    black_box((error.retry_after(), error.is_done()));
    error.holder().into_iter().for_each(read_holder);
}

fn read_holder(holder: &Holder) {
    black_box((holder.token(), holder.owner(), holder.tag()));
    black_box((holder.is_kept(), holder.asked_ago(), holder.expires_in()));
}
