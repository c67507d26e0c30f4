//! Known pitfalls of attributes that rewrite functions (guarantee 6). Each numbered module covers
//! one pitfall and cites the issues in which other projects hit it. These files are compiled in
//! editions 2021 and 2024, and the attribute must add no warning in either.
//!
//! Pitfalls that must be compile errors are in `refusals/`, under the same numbers.
#![cfg_attr(
    snapshot_compiler,
    deny(warnings, rust_2018_idioms, let_underscore_drop)
)]
#![allow(async_fn_in_trait)]

mod borrowing;
mod futures;
mod hygiene;
mod lints;
mod methods;
mod other_attributes;
mod return_types;

use lock_runtime::LockError;

/// A return type for tests that are not about error conversion.
type Outcome<T> = Result<T, LockError>;
