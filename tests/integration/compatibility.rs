//! Programs, scripts and dashboards written against the latest release keep working.
//!
//! These files record released interfaces. Change or remove what they check only with an upgrade
//! step in the changelog. Never remove a case from `stored_data.rs`.

mod api;
mod cli;
mod features;
mod stored_data;
mod telemetry;
mod urls;
