//! A function that `macro_rules!` generates means the same with and without the attribute
//! (guarantee 6).
//!
//! These tests need the compiler, because `proc_macro2` alone never loses the invisible group around
//! a fragment.
#![cfg_attr(snapshot_compiler, deny(warnings))]

mod forwarded;
mod options;
mod other_attributes;
mod signatures;
mod twins;

type Outcome<T> = Result<T, lock_runtime::LockError>;
