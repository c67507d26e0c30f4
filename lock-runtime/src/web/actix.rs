//! Integration with actix-web: [`LockError`] implements `ResponseError`, and [`refuse`] builds an
//! `HttpResponse`.

use std::future::{Ready, ready};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::task::{Context, Poll};

use actix_web::dev::{Service, Transform};
use actix_web::http::{StatusCode, header};
use actix_web::{HttpResponse, ResponseError};
use tokio::task::futures::TaskLocalFuture;

use super::finish::{FinishOnCancelFuture, FinishOnCancelLayer};
use super::problem::{CONTENT_TYPE, Problem};
use super::scope::ScopeLayer;
use super::service::{FinishOnCancel, Scoped};
use crate::api::manager::LockManager;
use crate::types::error::LockError;

/// Converts a lock error into an `HttpResponse`. Use it as `or_else` on a handler that returns that
/// type.
///
/// A handler that returns a `Result` with [`LockError`] or `actix_web::Error` needs no `or_else`.
///
/// # Examples
///
/// ```
/// use actix_web::{HttpResponse, post, web};
/// use lock_runtime::{actix::refuse, redis_lock};
///
/// #[post("/reports/{id}/rebuild")]
/// #[redis_lock(key = "report:<id>", ttl = "30s", or_else = refuse)]
/// async fn rebuild(id: web::Path<u64>) -> HttpResponse {
///     HttpResponse::Ok().body(format!("rebuilt report {id}"))
/// }
/// # fn main() {}
/// ```
pub fn refuse(error: impl Into<Problem>) -> HttpResponse {
    error.into().error_response()
}

impl ResponseError for Problem {
    fn status_code(&self) -> StatusCode {
        // `Problem::status` only returns valid status codes.
        StatusCode::from_u16(self.status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
    }

    fn error_response(&self) -> HttpResponse {
        let mut response = HttpResponse::build(self.status_code());
        if let Some(seconds) = self.retry_after() {
            response.insert_header((header::RETRY_AFTER, seconds));
        }
        match self.body() {
            Some(body) => response.content_type(CONTENT_TYPE).body(body),
            None => response.finish(),
        }
    }
}

/// Responds as described for [`Problem`].
impl ResponseError for LockError {
    fn status_code(&self) -> StatusCode {
        Problem::from(self.clone()).status_code()
    }

    fn error_response(&self) -> HttpResponse {
        Problem::from(self.clone()).error_response()
    }
}

/// Lets the layer be passed to `App::wrap`, `Scope::wrap` and `Resource::wrap`.
impl<S: Service<R>, R> Transform<S, R> for ScopeLayer {
    type Response = S::Response;
    type Error = S::Error;
    type Transform = Scoped<S>;
    type InitError = ();
    type Future = Ready<Result<Scoped<S>, ()>>;

    fn new_transform(&self, service: S) -> Self::Future {
        ready(Ok(self.around(service)))
    }
}

impl<S: Service<R>, R> Service<R> for Scoped<S> {
    type Response = S::Response;
    type Error = S::Error;
    type Future = TaskLocalFuture<LockManager, S::Future>;

    fn poll_ready(&self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.service.poll_ready(cx)
    }

    fn call(&self, request: R) -> Self::Future {
        self.locks.scope_made(|| self.service.call(request))
    }
}

/// Lets the layer be passed to `App::wrap`, `Scope::wrap` and `Resource::wrap`.
impl<S: Service<R, Future: 'static>, R> Transform<S, R> for FinishOnCancelLayer {
    type Response = S::Response;
    type Error = S::Error;
    type Transform = FinishOnCancel<S>;
    type InitError = ();
    type Future = Ready<Result<FinishOnCancel<S>, ()>>;

    fn new_transform(&self, service: S) -> Self::Future {
        ready(Ok(self.around(service)))
    }
}

impl<S: Service<R, Future: 'static>, R> Service<R> for FinishOnCancel<S> {
    type Response = S::Response;
    type Error = S::Error;
    type Future = FinishOnCancelFuture<S::Future>;

    fn poll_ready(&self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.scoped.poll_ready(cx)
    }

    fn call(&self, request: R) -> Self::Future {
        FinishOnCancelFuture::new(
            self.web_request(),
            self.limit,
            || self.scoped.call(request),
            |task| {
                // Outside a worker, as in a `#[tokio::test]`, there may be no `LocalSet`. Only the
                // panic of `spawn_local` reveals that.
                let spawn = AssertUnwindSafe(|| tokio::task::spawn_local(task.finish()));
                drop(catch_unwind(spawn));
            },
        )
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;
    use crate::types::error::LockErrorKind;

    struct Overloaded;

    impl Service<()> for Overloaded {
        type Response = ();
        type Error = ();
        type Future = Ready<Result<(), ()>>;

        fn poll_ready(&self, _: &mut Context<'_>) -> Poll<Result<(), ()>> {
            Poll::Pending
        }

        fn call(&self, (): ()) -> Self::Future {
            ready(Err(()))
        }
    }

    #[test]
    fn the_layer_is_not_ready_before_its_service() {
        let scoped = LockManager::in_memory().layer().around(Overloaded);
        assert!(
            scoped
                .poll_ready(&mut Context::from_waker(Waker::noop()))
                .is_pending()
        );
    }

    #[test]
    fn middleware_sees_the_status_of_the_response() {
        for kind in [
            LockErrorKind::Busy,
            LockErrorKind::Unavailable,
            LockErrorKind::Lost,
        ] {
            let error = LockError::builder(kind).build();
            assert_eq!(error.status_code(), error.error_response().status());
        }
    }
}
