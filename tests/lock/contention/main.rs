//! Callers that compete for a key: the local queue, the wait queue, hand-offs and fairness.
//! Also the effect of calls that are not polled.

mod bystanders;
mod fairness;
mod free_keys;
mod handoff;
mod late_handoff;
mod unpolled_calls;
mod wait_queue;
mod waiting;
