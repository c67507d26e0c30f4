//! Rejects the value of `<x:?>` if it is or contains a [`Key`].
//!
//! A bound cannot exclude a type. Method lookup could, but it needs the type of `x` immediately, and
//! that of a closure's parameter may be inferred only later. So the generated code calls
//! `unless_key(&x, 0)`, and the type of the `0` selects an implementation of [`AllowDebug`]:
//!
//! - For most values, only the one for `u8` applies.
//! - For a key, both apply. The literal then gets the default type `i32`, whose implementation
//!   fails the bound [`NotAKey`].

use std::ops::Deref;

use crate::api::key::Key;

/// Returns `value`, and does not compile if that holds a key.
pub fn unless_key<Int, Via, T>(value: &T, _: Int) -> &T
where
    T: AllowDebug<Int, Via, Found: NotAKey> + ?Sized,
{
    value
}

/// Looks for a key in the value of `<x:?>`.
pub trait AllowDebug<Int, Via> {
    /// [`Key`] if there is one, and otherwise `()`.
    type Found;
}

impl<T: ?Sized> AllowDebug<u8, ()> for T {
    type Found = ();
}

impl<Via, T: RejectKey<Via> + ?Sized> AllowDebug<i32, Via> for T {
    type Found = Key;
}

/// A type that holds a [`Key`]. The compiler infers `Via`, the path to the key. Without it, the
/// implementations would overlap.
pub trait RejectKey<Via> {}

impl RejectKey<()> for Key {}
impl<Via, P: Deref<Target: RejectKey<Via>> + ?Sized> RejectKey<(Via,)> for P {}
impl<Via, T: RejectKey<Via>> RejectKey<[Via; 1]> for Option<T> {}
impl<Via, T: RejectKey<Via>> RejectKey<[Via; 1]> for [T] {}
impl<Via, T: RejectKey<Via>, const N: usize> RejectKey<[Via; 1]> for [T; N] {}

/// Carries the message for a value that holds a key.
#[diagnostic::on_unimplemented(
    message = "a `Key` cannot be part of another key, because it would be encoded twice and name a different lock",
    note = "write `key = key`, or `key = key, for key in &keys` for several, or put all the values in one template. If the old key is deployed, first stop all processes that lock it"
)]
pub trait NotAKey {}

#[diagnostic::do_not_recommend]
impl NotAKey for () {}
