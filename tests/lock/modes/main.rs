//! The kinds of lock other than a plain exclusive one, and nested calls.

mod fencing;
mod multi_key;
mod nested_retention;
mod outliving_body;
mod reentrancy;
mod run_once;
mod rwlock;
mod semaphore;
