//! Uses the released API of `lock-runtime`. If these files stop compiling, so does a user's
//! program. Nothing in them runs.
//!
//! Every result type is written out, and generic arguments have only the bounds that the API
//! requires.
#![allow(
    dead_code,
    unused_variables,
    unreachable_pub,
    clippy::all,
    clippy::pedantic
)]

mod attribute;
mod enums;
mod errors;
mod faults;
mod finish_layer;
mod grpc_layer;
mod guards;
mod inspection;
mod managers;
mod on_cancel_finish;
mod run;
mod traits;

use std::future::Future;
use std::time::Duration;

use lock_runtime::{FromLockError, LockError, Succeeded};

const T: Duration = Duration::from_secs(30);

/// Requires a `Send` future whose output is exactly `O`.
fn sends<O>(_: impl Future<Output = O> + Send) {}

/// Like `sends`, but also requires `'static`.
fn spawns<O>(_: impl Future<Output = O> + Send + 'static) {}

struct AppError(LockError);

impl From<LockError> for AppError {
    fn from(error: LockError) -> Self {
        Self(error)
    }
}

struct Reply(u16);

impl FromLockError for Reply {
    fn from_lock_error(_: LockError) -> Self {
        Self(409)
    }
}

impl Succeeded for Reply {
    fn succeeded(&self) -> bool {
        self.0 < 400
    }
}

type Done = Result<(), LockError>;
