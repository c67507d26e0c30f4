//! The transactions of the latest database drivers are recognized. `borrowed.rs` covers sqlx.

use lock_runtime::__private::is_borrowed_transaction_type as is_refused;

/// The generated code calls this function. Using it directly needs no server for each driver.
#[test]
fn transaction_of_each_driver_is_recognized() {
    assert!(is_refused::<&mut tokio_postgres::Transaction<'_>>());
    assert!(is_refused::<&deadpool_postgres::Transaction<'_>>());
    assert!(is_refused::<&sea_orm::DatabaseTransaction>());
    assert!(is_refused::<&mut mysql_async::Transaction<'_>>());
    assert!(!is_refused::<tokio_postgres::Transaction<'_>>());
    assert!(!is_refused::<&sea_orm::DatabaseConnection>());
}
