//! Tests of the `#[redis_lock]` macro: what it adds to a function and what it preserves.
//!
//! This folder contains two more test packages. `refusals.rs` builds its compile-fail cases with
//! few dependencies, and `edition_2021/` compiles some of these files in edition 2021.

pub mod advice;
pub mod attribute_order;
pub mod borrowed_transactions;
pub mod conditional_block;
pub mod deployed_keys;
pub mod diagnostics;
pub mod drops;
pub mod fragments;
pub mod instrumented;
pub mod json_values;
pub mod key_macro;
pub mod key_part;
pub mod lookalikes;
pub mod nested_keys;
pub mod outputs;
pub mod pitfalls;
pub mod reexport;
pub mod returned_blocks;
pub mod secrets;
pub mod several_keys;
pub mod shapes;
pub mod templates;
pub mod transparent;
