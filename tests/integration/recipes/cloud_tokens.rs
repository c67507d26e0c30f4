use lock_runtime::{Credentials, LockManager, LockManagerBuilder};
use std::time::SystemTime;

async fn credentials(identity: Identity) -> std::io::Result<Credentials> {
    let token = identity.fetch_token().await?;
    // An SDK may return a cached token, so pass the time that remains.
    let remaining = token
        .expires_at
        .duration_since(SystemTime::now())
        .unwrap_or_default();
    Ok(Credentials::new(identity.user, token.secret).valid_for(remaining))
}

fn builder(identity: Identity) -> LockManagerBuilder {
    LockManager::builder().credentials(move || credentials(identity.clone()))
}
