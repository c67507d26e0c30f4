//! Work that is stopped midway leaves its locks to expire, because its writes can continue
//! (guarantees 1 and 3).
//!
//! `integration/dropped_calls.rs` counts lost updates. `integration/shutdown.rs` and
//! `integration/readme.rs` test real servers that receive SIGTERM.

use std::time::Duration;

use futures_util::FutureExt as _;
use lock_runtime::redis_lock;
use tests::{PATIENCE, eventually};

use self::program::{
    App, Outcome, Owner, Program, TTL, Work, assert_kept_in_each_owner, cut_off, locked_body,
    owners_and_settings, protect, scope, settings, unlocked_body,
};

mod advice;
mod guards;
mod kept;
mod lost;
mod program;
mod reentered;
mod released;
mod reports;

#[redis_lock(key = "attribute", ttl = TTL)]
async fn attribute(work: Work) -> Outcome {
    work.await
}

#[redis_lock(key = "release", ttl = TTL, on_cancel = release)]
async fn with_release(work: Work) -> Outcome {
    work.await
}

#[redis_lock(key = "hold", ttl = TTL, on_cancel = hold)]
async fn with_hold(work: Work) -> Outcome {
    work.await
}
