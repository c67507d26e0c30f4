//! The secrets of `oauth2` print the same mask for every value, which must not give all users one
//! lock. `tests/attribute/secrets.rs` has the other crates.
#![cfg(test)]

use std::fmt::Debug;
use std::time::Duration;

use lock_runtime::{lock_key, redis_lock, LockError, LockErrorKind, LockManager};
use oauth2::{AccessToken, ClientId, RefreshToken};

#[redis_lock(key = "refresh:<token:?>", ttl = "30s", manager = locks)]
async fn refresh(locks: &LockManager, token: impl Debug) -> Result<(), LockError> {
    Ok(())
}

async fn kinds(token: impl Debug) -> [Option<LockErrorKind>; 2] {
    let locks = LockManager::in_memory();
    let block = locks.lock(lock_key!("refresh:<token:?>"), Duration::from_secs(30));
    let results = [
        refresh(&locks, &token).await,
        block.run(async { Ok(()) }).await,
    ];
    results.map(|result| result.err().map(|error| error.kind()))
}

#[tokio::test]
async fn only_secrets_are_rejected() {
    let rejected = [Some(LockErrorKind::InvalidKey); 2];
    assert_eq!(kinds(RefreshToken::new("a".into())).await, rejected);
    assert_eq!(kinds((7, AccessToken::new("a".into()))).await, rejected);
    assert_eq!(kinds(ClientId::new("a".into())).await, [None, None]);
}
