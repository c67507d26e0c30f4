//! Types with the names of those in `tokio-postgres`. `.ci/long postgres` tests the real drivers.

/// A connection.
#[derive(Debug)]
pub struct Client;

/// A transaction, which borrows its connection.
#[derive(Debug)]
pub struct Transaction<'a>(pub &'a Client);
