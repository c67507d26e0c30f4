//! The errors of an acquisition.

use std::sync::Arc;
use std::time::Duration;

use crate::types::error::{LockError, LockName, StoreError, StoreErrorKind};
use crate::types::holder::Holder;
use crate::types::request::Request;

pub(super) fn busy(
    request: &Request,
    index: usize,
    retry_after: Option<Duration>,
    holder: Option<Box<Holder>>,
) -> LockError {
    let keys = &request.target.keys;
    let name = LockName::new(keys.get(index).map_or_default(Arc::clone), request.site);
    LockError::busy(
        name,
        request.created.elapsed(),
        retry_after,
        holder,
        request.retained_key(),
    )
}

pub(super) fn unavailable(request: &Request, cause: StoreError) -> LockError {
    LockError::unavailable(request.name(), cause)
}

pub(super) fn too_late(request: &Request) -> LockError {
    unavailable(
        request,
        StoreError::new(
            StoreErrorKind::TooLate,
            "the lock was granted after its lease had expired",
        ),
    )
}
