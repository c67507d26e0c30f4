//! Mutual exclusion and full leases, checked across backends or on recorded histories.

mod conformance;
mod exclusion;
mod full_lease;
mod ownership;
mod stress;
mod tracking_table;
