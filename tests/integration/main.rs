//! Integration with web frameworks, other languages, ACL users, the CLI, tracing, metrics and the
//! manual, and the tests of the test harness itself.

mod acl;
mod bystander_checks;
mod cli;
mod compatibility;
mod dropped_calls;
mod examples;
mod exporters;
mod faults;
mod finish_on_cancel;
mod frameworks;
mod harness;
mod incomplete_runtime;
mod languages;
mod layers;
mod lazy_connection;
mod managers;
mod migration;
mod monitoring;
mod readme;
mod recipe_faults;
mod recipes;
mod reporting;
mod run_script;
mod scripts;
mod shutdown;
mod test_isolation;
mod transactions;
mod unlogged_loss;
