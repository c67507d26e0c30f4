//! See `decoder` in `lib.rs`.

#![cfg_attr(fuzzing, no_main)]

fuzz::target!(decoder);
