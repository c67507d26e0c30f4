//! The leases and requests of the tests that run under random schedules.

use std::sync::Arc;
use std::time::Duration;

use super::{granted_lease, spec};
use crate::types::lease::LeaseState;
use crate::types::options::{LockOptions, Mode};
use crate::types::request::Request;

pub(crate) fn lease() -> Arc<LeaseState> {
    granted_lease(Duration::from_mins(1))
}

/// Returns a waiting request for these keys, in this order.
pub(crate) fn request(keys: impl IntoIterator<Item = Arc<str>>) -> Arc<Request> {
    let mut spec = spec(Duration::from_mins(1), Mode::Exclusive);
    let mut options = LockOptions::default();
    spec.target.keys = keys.into_iter().collect();
    options.wait = Duration::MAX;
    Arc::new(Request::new(spec, options))
}
