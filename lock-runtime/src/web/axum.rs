//! Integration with axum: [`LockError`] implements `IntoResponse`, and [`refuse`] converts it to
//! other return types.

use axum_core::body::Body;
use axum_core::response::{IntoResponse, Response};
use http::{HeaderValue, StatusCode, header};

use super::problem::{CONTENT_TYPE, Problem};
use crate::types::error::LockError;

/// Converts a lock error into a handler's return type.
///
/// Use it as `or_else` when the handler's error type is neither [`LockError`] nor a type that you
/// can convert it into.
///
/// [`FromProblem`] lists the types that it can return. For a status with any other body, such as
/// `(StatusCode, Json<Value>)`, let it return only the status:
/// `or_else = |error| Err((refuse(error), Json(json!({ "error": "lock not acquired" }))))`. Only a
/// `Response` has the `Retry-After` header.
///
/// # Examples
///
/// ```
/// use axum::{extract::Path, http::StatusCode};
/// use lock_runtime::{axum::refuse, redis_lock};
///
/// #[redis_lock(key = "report:<id>", ttl = "30s", or_else = refuse)]
/// async fn rebuild(Path(id): Path<u64>) -> Result<String, StatusCode> {
///     Ok(format!("rebuilt report {id}"))
/// }
/// # fn main() {}
/// ```
pub fn refuse<R: FromProblem>(error: impl Into<Problem>) -> R {
    R::from_problem(error.into())
}

/// A type that [`refuse`] can return.
///
/// It is implemented for `Response`, `StatusCode`, a `StatusCode` paired with a string, and any
/// `Result` whose error is one of these.
#[diagnostic::on_unimplemented(
    message = "`lock_runtime::axum::refuse` cannot return `{Self}`",
    note = "it can return `StatusCode`, `(StatusCode, String)` or `Response`, alone or as the error of a `Result`",
    note = "for `Result<_, (StatusCode, Json<Value>)>`, supply the body yourself: \
            `or_else = |error| Err((lock_runtime::axum::refuse(error), Json(serde_json::json!({{ \"error\": \"lock not acquired\" }}))))`",
    note = "for your own error type, implement `From<LockError>` and remove `or_else`",
    note = "instead of `impl IntoResponse`, return `Result<impl IntoResponse, LockError>` and remove `or_else`"
)]
pub trait FromProblem {
    /// Converts the problem into this type.
    fn from_problem(problem: Problem) -> Self;
}

impl FromProblem for Response {
    fn from_problem(problem: Problem) -> Self {
        problem.into_response()
    }
}

impl FromProblem for StatusCode {
    fn from_problem(problem: Problem) -> Self {
        status(&problem)
    }
}

// Without this attribute, the compiler reports the unmet `From` bound instead of the advice on
// `FromProblem`.
#[diagnostic::do_not_recommend]
impl<B: From<&'static str>> FromProblem for (StatusCode, B) {
    fn from_problem(problem: Problem) -> Self {
        (status(&problem), problem.sentence().into())
    }
}

impl<T, E: FromProblem> FromProblem for Result<T, E> {
    fn from_problem(problem: Problem) -> Self {
        Err(E::from_problem(problem))
    }
}

fn status(problem: &Problem) -> StatusCode {
    // `Problem::status` only returns valid status codes.
    StatusCode::from_u16(problem.status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let mut response = Response::new(Body::empty());
        *response.status_mut() = status(&self);
        if let Some(body) = self.body() {
            *response.body_mut() = body.into();
            response
                .headers_mut()
                .insert(header::CONTENT_TYPE, HeaderValue::from_static(CONTENT_TYPE));
        }
        if let Some(seconds) = self.retry_after() {
            response
                .headers_mut()
                .insert(header::RETRY_AFTER, seconds.into());
        }
        response
    }
}

/// Responds as described for [`Problem`].
impl IntoResponse for LockError {
    fn into_response(self) -> Response {
        Problem::from(self).into_response()
    }
}
