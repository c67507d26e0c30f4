//! Runs the recipes that protect a side effect under the events that `docs/development.md` lists.
//!
//! Each test names the events under which its recipe does not do the work exactly once. The files
//! in `controls/` are negative controls: plausible recipes with a fault that the harness must find.
#![allow(
    clippy::unused_async,
    clippy::unused_async_trait_impl,
    reason = "the recipes await their dependencies"
)]

mod blocking;
mod cache;
mod commands;
mod consumer;
mod declined_card;
mod deployment;
mod fencing;
mod harness;
mod jobs;
mod ledger;
mod message_loop;
mod requests;
mod retry;
mod sessions;
mod spawned_tasks;
mod stalls;
mod transaction_attribute;

const CONSUMERS: &str = include_str!("../../lock-runtime/docs/consumers.md");
const ERRORS: &str = include_str!("../../lock-runtime/docs/errors.md");
const ORDERS: &str = include_str!("../../lock-runtime/docs/orders.md");
const RECIPES: &str = include_str!("../../lock-runtime/docs/recipes.md");

/// Asserts that a page contains the code that a test has run.
#[track_caller]
fn assert_documented(page: &str, text: &str) {
    let words = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(
        words(page).contains(&words(text)),
        "not documented:\n{text}"
    );
}

/// Advances the paused clock, which does not move by itself while `spawn_blocking` runs.
pub(crate) async fn advance_seconds(seconds: u64) {
    for _ in 0..seconds {
        tokio::time::advance(std::time::Duration::from_secs(1)).await;
    }
}
