//! Programs, scripts and dashboards written against a released version keep working.
//!
//! These files record released interfaces. Add to them, but never change or remove what they check.

mod api_33711a5;
mod api_408c863;
mod api_479b6db;
mod api_809341c;
mod api_823177b;
mod api_c24fc7d;
mod api_e605f69;
mod cli_408c863;
mod cli_823177b;
mod cli_e605f69;
mod features_408c863;
mod telemetry_33711a5;
mod telemetry_408c863;
mod telemetry_479b6db;
mod telemetry_809341c;
mod telemetry_823177b;
mod telemetry_e605f69;
mod urls_408c863;
mod urls_823177b;
