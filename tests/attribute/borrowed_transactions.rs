//! An exclusive lock refuses a borrowed transaction, which would be committed after the release.

use std::fmt::Debug;
use std::time::Duration;

use async_trait::async_trait;
use lock_runtime::{LockError, LockErrorKind, LockManager, redis_lock};
use tokio_postgres::{Client, Transaction};

type Outcome = Result<String, LockError>;
type Borrowed<'a, 'b> = &'a mut Transaction<'b>;

#[track_caller]
fn assert_refused(outcome: Outcome) {
    let error = outcome.unwrap_err();
    assert_eq!(error.kind(), LockErrorKind::InvalidOption, "{error}");
    assert!(error.to_string().contains("transaction"), "{error}");
}

#[redis_lock(key = "account:<id>", ttl = "30s")]
async fn add(id: u64, transaction: &mut Transaction<'_>) -> Outcome {
    Ok(format!("{transaction:?}"))
}

#[redis_lock(key = "account:7", ttl = "30s")]
async fn aliased(transaction: Borrowed<'_, '_>, amount: &u64) -> Outcome {
    Ok(format!("{transaction:?} {amount}"))
}

#[redis_lock(key = "account:7", ttl = "30s")]
async fn generic(executor: impl Debug) -> Outcome {
    Ok(format!("{executor:?}"))
}

#[async_trait]
trait Accounts {
    async fn add(&self, id: u64, transaction: &Transaction<'_>) -> Outcome;
}

#[async_trait]
impl Accounts for Client {
    #[redis_lock(key = "account:<id>", ttl = "30s")]
    async fn add(&self, id: u64, transaction: &Transaction<'_>) -> Outcome {
        Ok(format!("{id} {transaction:?}"))
    }
}

trait Extension {
    async fn credit(&mut self) -> Outcome;
    fn debit(&mut self) -> impl Future<Output = Outcome>;
}

impl Extension for Transaction<'_> {
    #[redis_lock(key = "account:7", ttl = "30s")]
    async fn credit(&mut self) -> Outcome {
        Ok(format!("{self:?}"))
    }

    #[expect(clippy::manual_async_fn, reason = "this form is under test")]
    #[redis_lock(key = "account:7", ttl = "30s")]
    fn debit(&mut self) -> impl Future<Output = Outcome> {
        async move { Ok(format!("{self:?}")) }
    }
}

#[tokio::test]
async fn borrowed_transaction_fails_the_call() {
    let calls = async {
        let mut transaction = Transaction(&Client);
        assert_refused(add(7, &mut transaction).await);
        assert_refused(aliased(&mut transaction, &5).await);
        assert_refused(generic(&transaction).await);
        assert_refused(generic(&&mut transaction).await);
        assert_refused(Client.add(7, &transaction).await);
        assert_refused(transaction.credit().await);
        assert_refused(transaction.debit().await);
    };
    LockManager::in_memory().scope(calls).await;
}

/// Follows the advice in the error. The caller's lock helps only if it has the same key.
#[tokio::test]
async fn call_that_reenters_the_lock_of_its_caller_runs() {
    let locks = LockManager::in_memory();
    let transfer = locks.lock("account:7", Duration::from_secs(30)).run(async {
        let mut transaction = Transaction(&Client);
        assert_refused(add(8, &mut transaction).await);
        add(7, &mut transaction).await
    });
    locks.scope(transfer).await.unwrap();
}

/// Follows the advice for a caller that holds another lock across its commit.
#[tokio::test]
async fn connection_or_wrapper_passes_under_another_lock() {
    #[derive(Debug)]
    #[expect(dead_code, reason = "only `Debug` reads it")]
    struct UnderCustomerLock<'a, 'b>(&'a mut Transaction<'b>);

    let locks = LockManager::in_memory();
    let transfer = locks
        .lock("customer:1", Duration::from_secs(30))
        .run(async {
            let mut transaction = Transaction(&Client);
            let error = generic(&mut transaction).await.unwrap_err();
            assert!(error.to_string().contains("another lock"), "{error}");
            generic(transaction.0).await?;
            generic(UnderCustomerLock(&mut transaction)).await
        });
    locks.scope(transfer).await.unwrap();
}

mod shop {
    #[derive(Debug)]
    pub(super) struct Transaction;
}

#[tokio::test]
async fn other_parameters_pass() {
    let calls = async {
        let transaction = Transaction(&Client);
        generic(Transaction(&Client)).await.unwrap();
        generic(&Client).await.unwrap();
        generic(&shop::Transaction).await.unwrap();
        generic(&(&transaction,)).await.unwrap();
        generic(&Some(&transaction)).await.unwrap();
    };
    LockManager::in_memory().scope(calls).await;
}

#[tokio::test]
async fn call_that_excludes_no_writer_passes() {
    #[redis_lock(key = "api", ttl = "30s", permits = 2)]
    async fn limited(transaction: &Transaction<'_>) -> Outcome {
        Ok(format!("{transaction:?}"))
    }
    #[redis_lock(key = "catalog", ttl = "30s", shared)]
    async fn read(transaction: &Transaction<'_>) -> Outcome {
        Ok(format!("{transaction:?}"))
    }
    #[redis_lock(key = "account", ttl = "30s", if = false)]
    async fn unlocked(transaction: &Transaction<'_>) -> Outcome {
        Ok(format!("{transaction:?}"))
    }
    #[redis_lock(key = "account", ttl = "30s")]
    async fn unused(_transaction: &Transaction<'_>) -> Outcome {
        Ok(String::new())
    }
    let calls = async {
        let transaction = Transaction(&Client);
        limited(&transaction).await.unwrap();
        read(&transaction).await.unwrap();
        unlocked(&transaction).await.unwrap();
        unused(&transaction).await.unwrap();
    };
    LockManager::in_memory().scope(calls).await;
}

#[tokio::test]
async fn returned_block_does_not_capture_a_parameter() {
    #[redis_lock(key = "account", ttl = "30s")]
    fn describe(client: &Client) -> impl Future<Output = Outcome> + use<> {
        let text = format!("{client:?}");
        async move { Ok(text) }
    }
    let call = describe(&Client);
    LockManager::in_memory().scope(call).await.unwrap();
}
