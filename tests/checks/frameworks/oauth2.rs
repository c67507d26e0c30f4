//! The secrets of `oauth2` print the same mask for every value, which must not give all users one
//! lock. `tests/attribute/secrets.rs` has the other crates.
#![cfg(test)]

use std::fmt::Debug;
use std::time::Duration;

use lock_runtime::{lock_key, redis_lock, KeyFault, LockError, LockManager};
use oauth2::{AccessToken, ClientId, RefreshToken};

#[redis_lock(key = "refresh:<token:?>", ttl = "30s", manager = locks)]
async fn refresh(locks: &LockManager, token: impl Debug) -> Result<(), LockError> {
    Ok(())
}

async fn faults(token: impl Debug) -> [Option<KeyFault>; 2] {
    let locks = LockManager::in_memory();
    let block = locks.lock(lock_key!("refresh:<token:?>"), Duration::from_secs(30));
    let results = [
        refresh(&locks, &token).await,
        block.run(async { Ok(()) }).await,
    ];
    results.map(|result| result.err().map(|error| error.key_fault().unwrap()))
}

#[tokio::test]
async fn only_secrets_are_rejected() {
    let rejected = [const { Some(KeyFault::EmptyPlaceholder("token")) }; 2];
    assert_eq!(faults(RefreshToken::new("a".into())).await, rejected);
    assert_eq!(faults((7, AccessToken::new("a".into()))).await, rejected);
    assert_eq!(faults(ClientId::new("a".into())).await, [None, None]);
}
