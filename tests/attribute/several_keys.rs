//! Key options for compatibility with other services: several templates in one call, unencoded
//! (`verbatim`) values, and lists that may be empty.

use lock_runtime::{KeyFault, LockError, redis_lock};
use tests::calls::{run, run_while_held, run_with_keys};

type Outcome<T = ()> = Result<T, LockError>;

mod several_templates {
    use super::*;

    #[redis_lock(key = "order:<order_id>", key = "stock:<sku>", for sku in skus, ttl = "10s", lease = lock)]
    async fn pack(order_id: u64, skus: &[&str]) -> Outcome<Vec<String>> {
        assert_eq!(skus.len() + 1, lock.keys().len());
        Ok(lock.keys().map(str::to_owned).collect())
    }

    // Each `for` belongs to the preceding `key`, and may consume its iterable.
    #[redis_lock(
        key = "from:<from>", for from in &accounts,
        key = "to:<to>", for (to, _) in targets,
        key = "audit",
        ttl = "10s",
        lease = lock,
    )]
    async fn transfer(accounts: Vec<u8>, targets: Vec<(u8, String)>) -> Outcome<Vec<String>> {
        assert_eq!(accounts.len(), 2);
        Ok(lock.keys().map(str::to_owned).collect())
    }

    #[test]
    fn all_templates_are_locked_together() {
        assert_eq!(
            run(pack(7, &["b", "a"])).unwrap(),
            ["order:7", "stock:a", "stock:b"]
        );
        assert_eq!(run(pack(7, &[])).unwrap(), ["order:7"]);
        let targets = vec![(3, String::new())];
        assert_eq!(
            run(transfer(vec![1, 2], targets)).unwrap(),
            ["audit", "from:1", "from:2", "to:3"]
        );
    }

    #[test]
    fn call_fails_with_busy_if_one_of_its_keys_is_held() {
        let error = run_while_held("order:7", pack(7, &["a", "b"])).unwrap_err();
        assert!(error.is_busy());
        assert_eq!(error.template(), Some("order:<order_id>, stock:<sku>"));
    }
}

mod verbatim {
    use super::*;

    #[redis_lock(key = "stock_<warehouse>-<sku><size:02>", verbatim, ttl = "10s")]
    async fn reserve(warehouse: &str, sku: &str, size: u8) -> Outcome {
        Ok(())
    }

    #[redis_lock(key = "<key>", verbatim, for key in [format!("order:{id}"), format!("cart/{id}")], ttl = "10s", lease = lock)]
    async fn whole_keys(id: u64) -> Outcome<Vec<String>> {
        Ok(lock.keys().map(str::to_owned).collect())
    }

    #[test]
    fn verbatim_values_are_not_encoded() {
        let (outcome, keys) = run_with_keys(reserve("eu:{a b}", "x/100%", 7));
        outcome.unwrap();
        assert_eq!(keys, ["stock_eu:{a b}-x/100%07"]);
        assert_eq!(run(whole_keys(7)).unwrap(), ["cart/7", "order:7"]);
    }

    #[test]
    fn verbatim_still_rejects_blank_values() {
        let locks = lock_runtime::LockManager::in_memory();
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .build()
            .unwrap();
        for (warehouse, sku, placeholder) in [("", "x", "warehouse"), ("eu", " ", "sku")] {
            let error = runtime
                .block_on(locks.scope(reserve(warehouse, sku, 7)))
                .unwrap_err();
            assert_eq!(
                error.key_fault(),
                Some(KeyFault::EmptyPlaceholder(placeholder))
            );
        }
    }
}

mod empty_list {
    use super::*;

    #[redis_lock(key = "stock:<sku>", for sku in skus, if_empty = run, ttl = "10s", hold_after_ok = "1s", lease = lock)]
    async fn reserve(skus: &[&str]) -> Outcome<usize> {
        tokio::task::yield_now().await;
        assert_eq!(lock.is_lost(), skus.is_empty());
        Ok(skus.len())
    }

    #[redis_lock(key = "stock:<sku>", for sku in skus, if_empty = run, ttl = "10s", on_lost = cancel, release = background)]
    async fn count(skus: &[&str]) -> Outcome<usize> {
        tokio::task::yield_now().await;
        Ok(skus.len())
    }

    #[redis_lock(key = "stock:<sku>", for sku in skus, if_empty = refuse, ttl = "10s")]
    async fn refused(skus: &[&str]) -> Outcome<usize> {
        Ok(skus.len())
    }

    /// With `if_empty = run`, a call with no keys runs its body even if no lock manager is
    /// installed.
    #[test]
    fn body_runs_unlocked_for_no_keys_when_if_empty_option_is_run() {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .build()
            .unwrap();
        assert_eq!(runtime.block_on(reserve(&[])).unwrap(), 0);
        assert_eq!(runtime.block_on(count(&[])).unwrap(), 0);
        assert_eq!(run(count(&["a"])).unwrap(), 1);
    }

    #[test]
    fn call_fails_for_no_keys_when_if_empty_option_is_refuse() {
        let locks = lock_runtime::LockManager::in_memory();
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .build()
            .unwrap();
        let error = runtime.block_on(locks.scope(refused(&[]))).unwrap_err();
        assert_eq!(error.key_fault(), Some(KeyFault::NoKeys));
        assert!(error.to_string().contains("`if_empty = run`"), "{error}");
    }

    /// Only the attribute has that option.
    #[tokio::test]
    async fn error_of_an_empty_lock_all_does_not_name_if_empty() {
        let locks = lock_runtime::LockManager::in_memory();
        let request = locks.lock_all([""; 0], std::time::Duration::from_secs(30));
        let error = request.run_with_lease(async |_| ()).await.unwrap_err();
        assert_eq!(error.key_fault(), Some(KeyFault::NoKeys));
        assert!(!error.to_string().contains("if_empty"), "{error}");
    }
}
