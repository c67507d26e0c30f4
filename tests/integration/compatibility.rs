//! Programs, scripts and dashboards written against a released version keep working.
//!
//! These files record released interfaces. Add to them, but never change or remove what they check.

mod api;
mod cli;
mod features;
mod stored_data;
mod telemetry;
mod urls;
