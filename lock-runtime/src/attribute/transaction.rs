//! Recognizes a borrowed database transaction among the parameters of an annotated function.
//!
//! The caller commits such a transaction after the release, so the next holder reads stale data.
//! A macro cannot resolve an alias, and a trait would need a dependency on each driver. So this
//! module reads the name of the type at run time. If the compiler changes the format of those names,
//! transactions go unnoticed, and the tests fail.

use std::any::type_name;
use std::convert::Infallible;
use std::marker::PhantomData;

use crate::api::request::LockRequest;

/// The crate and the last segment of each transaction type. The modules in between are private, and
/// change between versions.
const TRANSACTIONS: [(&str, &str); 5] = [
    ("sqlx_core::", "Transaction"),
    ("tokio_postgres::", "Transaction"),
    ("deadpool_postgres::", "Transaction"),
    ("sea_orm::", "DatabaseTransaction"),
    ("mysql_async::", "Transaction"),
];

/// Has no values. It lets the compiler infer `T` in a branch that never runs.
#[derive(Debug)]
pub struct TypeOf<T>(Infallible, PhantomData<fn() -> T>);

/// Like [`is_borrowed_transaction_type`], for a parameter whose type may have no name.
///
/// # Errors
///
/// None. The caller passes the error and the parameter to [`infer_type`]. Borrowing the parameter on
/// a path that continues would make the future keep another copy of it.
#[inline]
#[must_use = "the error selects the branch that infers the type"]
pub fn is_borrowed_transaction<T>() -> Result<bool, TypeOf<T>> {
    Ok(is_borrowed_transaction_type::<T>())
}

/// Tells the compiler which type [`is_borrowed_transaction`] checks.
pub fn infer_type<T>(never: &TypeOf<T>, _parameter: &T) -> ! {
    match never.0 {}
}

/// Returns `true` if `T` is a reference to a transaction.
#[inline]
#[must_use]
pub fn is_borrowed_transaction_type<T>() -> bool {
    let name = type_name::<T>();
    let Some(target) = name.strip_prefix('&') else {
        return false;
    };
    let target = target.strip_prefix("mut ").unwrap_or(target);
    // The optimizer evaluates these prefixes, so the types of other crates cost nothing.
    let is_candidate =
        target.starts_with('&') || TRANSACTIONS.iter().any(|(it, _)| target.starts_with(it));
    is_candidate && is_transaction(target)
}

fn is_transaction(mut name: &str) -> bool {
    while let Some(target) = name.strip_prefix('&') {
        name = target.trim_start_matches("mut ");
    }
    let path = name.split_once('<').map_or(name, |(path, _)| path);
    let last = path.rsplit("::").next();
    (TRANSACTIONS.iter()).any(|(driver, item)| path.starts_with(driver) && last == Some(item))
}

/// Records whether the body uses a borrowed transaction.
#[inline]
pub fn with_transaction(mut request: LockRequest, is_borrowed: bool) -> LockRequest {
    request.borrows_transaction = is_borrowed;
    request
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_crate_and_the_last_segment_decide() {
        for name in [
            "sqlx_core::transaction::Transaction<'_, sqlx_postgres::database::Postgres>",
            "&mut &deadpool_postgres::Transaction<'_>",
            "sea_orm::database::transaction::DatabaseTransaction",
            "mysql_async::queryable::transaction::Transaction<'_>",
        ] {
            assert!(is_transaction(name), "{name}");
        }
        for name in [
            "shop::Transaction",
            "sqlx_core_helpers::Transaction",
            "sqlx_core::pool::Pool<shop::Transaction>",
            "tokio_postgres::TransactionBuilder<'_>",
            "sea_orm::database::mock::Transaction",
        ] {
            assert!(!is_transaction(name), "{name}");
        }
    }
}
