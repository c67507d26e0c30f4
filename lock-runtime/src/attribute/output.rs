//! Rejects, at compile time, a function that returns unfinished work, which would run after the lock
//! is released.
//!
//! Stable Rust has no negative bounds, so the check uses autoref specialization. The generated code
//! calls `redis_lock_check` on ten references to [`Output<T>`], and the compiler picks the
//! implementation with the most references that applies:
//!
//! 1. [`AllowImmediate`], with nine: a plain value that also implements `Future`.
//! 2. [`RejectUnfinished`], with eight to one: a future, a stream or a `JoinSet`, possibly inside a
//!    container. Its method has a bound that never holds, and that carries the message.
//! 3. [`AllowOther`], with none: everything else.
//!
//! The type parameter `W` of these traits is inferred. It is different in each implementation, so
//! that they do not overlap. Two possible values would be a compile error, so each kind of work and
//! each tuple position has a separate level.

use std::future::{Future, IntoFuture};
use std::marker::PhantomData;

use futures_util::Stream;
use tokio::task::JoinSet;

use crate::types::error::LockError;

/// Represents the output type `T` of a body.
#[derive(Debug)]
pub struct Output<T>(PhantomData<fn() -> T>);

/// Returns the output type of a call's result.
#[must_use]
pub fn output_of<T>(_: &Result<T, LockError>) -> Output<T> {
    Output(PhantomData)
}

/// Marks an implementation for a container whose element matches with the marker `W`.
#[derive(Debug)]
pub struct Within<W>(PhantomData<W>);

/// The kind of work that is awaited or joined.
#[derive(Debug)]
pub struct Futures;

/// The kind of work that yields items.
#[derive(Debug)]
pub struct Streams;

/// A type that contains unfinished work of kind `K`. In a tuple, only the element `N` is examined.
pub trait Contains<K, const N: usize, W> {}

impl<F: IntoFuture, const N: usize> Contains<Futures, N, ()> for F {}
impl<T, const N: usize> Contains<Futures, N, ((),)> for JoinSet<T> {}
impl<S: Stream, const N: usize> Contains<Streams, N, ()> for S {}
impl<T: Contains<K, N, W>, E, K, const N: usize, W> Contains<K, N, Within<W>> for Result<T, E> {}
impl<T: Contains<K, N, W>, K, const N: usize, W> Contains<K, N, Within<W>> for Option<T> {}
impl<T: Contains<K, N, W>, K, const N: usize, W> Contains<K, N, Within<W>> for Vec<T> {}
#[cfg(feature = "tonic")]
impl<T: Contains<K, N, W>, K, const N: usize, W> Contains<K, N, Within<W>>
    for ::tonic::Response<T>
{
}

/// Implements [`Contains`] for a tuple, once for each of the listed elements.
macro_rules! tuple_contains {
    ($($all:ident)*;) => {};
    ($($all:ident)*; $index:literal $element:ident $($rest:tt)*) => {
        impl<$($all,)* K, W> Contains<K, $index, Within<W>> for ($($all,)*) where $element: Contains<K, $index, W> {}
        tuple_contains!($($all)*; $($rest)*);
    };
}

tuple_contains!(A; 0 A);
tuple_contains!(A B; 0 A 1 B);
tuple_contains!(A B C; 0 A 1 B 2 C);
tuple_contains!(A B C D; 0 A 1 B 2 C 3 D);

/// A future that converts to its output without waiting, such as actix-web's `HttpResponseBuilder`.
pub trait Immediate<W> {}

impl<F: Future<Output = Result<T, E>>, T: From<F>, E> Immediate<()> for F {}
impl<T: Immediate<W>, E, W> Immediate<Within<W>> for Result<T, E> {}
impl<T: Immediate<W>, W> Immediate<Within<W>> for Option<T> {}
// In actix-web, `(responder, status)` is a responder.
impl<T: Immediate<W>, S, W> Immediate<Within<W>> for (T, S) {}

/// Case 1 of the module documentation.
pub trait AllowImmediate<W> {
    /// Accepts the output. The prefix avoids collisions with the user's traits.
    fn redis_lock_check(&self) {}
}

impl<T: Immediate<W>, W> AllowImmediate<W> for &&&&&&&&&Output<T> {}

/// Has no implementations. It is required of a marker instead of the output, for which the compiler
/// would suggest adding this bound to a generic function.
#[diagnostic::on_unimplemented(
    message = "the return value contains a future, task or stream, which would run after the lock is released",
    label = "contains unfinished work",
    note = "await or collect it in the body, and return its result",
    note = "only if it is safe to run without the lock, add the option `returns_future` instead"
)]
pub trait FinishedUnderTheLock {}

/// Case 2 of the module documentation.
pub trait RejectUnfinished<W> {
    /// Fails to compile. The compiler checks the bound only after it has picked this method.
    fn redis_lock_check(&self)
    where
        W: FinishedUnderTheLock,
    {
    }
}

impl<T: Contains<Futures, 0, W>, W> RejectUnfinished<W> for &&&&&&&&Output<T> {}
impl<T: Contains<Futures, 1, W>, W> RejectUnfinished<W> for &&&&&&&Output<T> {}
impl<T: Contains<Futures, 2, W>, W> RejectUnfinished<W> for &&&&&&Output<T> {}
impl<T: Contains<Futures, 3, W>, W> RejectUnfinished<W> for &&&&&Output<T> {}
impl<T: Contains<Streams, 0, W>, W> RejectUnfinished<W> for &&&&Output<T> {}
impl<T: Contains<Streams, 1, W>, W> RejectUnfinished<W> for &&&Output<T> {}
impl<T: Contains<Streams, 2, W>, W> RejectUnfinished<W> for &&Output<T> {}
impl<T: Contains<Streams, 3, W>, W> RejectUnfinished<W> for &Output<T> {}

/// Case 3 of the module documentation.
pub trait AllowOther {
    /// Accepts the output.
    fn redis_lock_check(&self) {}
}

impl<T> AllowOther for Output<T> {}

#[cfg(all(test, feature = "tonic"))]
mod tests {
    use super::*;

    /// The compile-fail tests cover the other containers, but do not depend on tonic.
    #[test]
    fn streaming_response_contains_a_stream() {
        fn assert_contains_a_stream<T: Contains<Streams, 0, W>, W>() {}

        assert_contains_a_stream::<::tonic::Response<futures_util::stream::Empty<u8>>, _>();
    }
}
