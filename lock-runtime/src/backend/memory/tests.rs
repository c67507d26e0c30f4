use super::*;
use crate::backend::BackgroundOutcome;
use crate::types::options::RenewPolicy;
use crate::{LockManager, OnDrop};

pub(super) const TTL: Duration = Duration::from_secs(10);
const LATENCY: Duration = Duration::from_millis(100);

pub(super) fn target(key: &str, token: &str, mode: Mode) -> LockTarget {
    LockTarget {
        mode,
        ..LockTarget::exclusive(key, token, TTL)
    }
}

#[tokio::test(start_paused = true)]
async fn search_omits_expired_keys() {
    let store = MemoryBackend::default();
    store.put(&"key".into(), "token", TTL);
    for found in [1, 0] {
        tokio::time::advance(TTL / 2).await;
        assert_eq!(
            store
                .search("*", 10, Instant::now())
                .await
                .unwrap()
                .keys
                .len(),
            found
        );
    }
}

#[tokio::test(start_paused = true)]
async fn injected_delay_fails_only_beyond_the_response_timeout() {
    let outage = Outage::default();
    for (delay, is_answered) in [(LATENCY, true), (LATENCY * 2, false)] {
        let began = Instant::now();
        outage.slow_down(delay, LATENCY);
        assert_eq!(
            (outage.pass().await.is_ok(), began.elapsed()),
            (is_answered, LATENCY)
        );
    }
}

/// After its wait, a caller makes a final attempt only if the rejection had no details, as with
/// `SET NX`.
#[tokio::test(start_paused = true)]
async fn rejection_with_an_expiry_needs_no_final_attempt() {
    let locks = LockManager::in_memory();
    let _reader = locks
        .lock("key", TTL)
        .shared()
        .acquire(OnDrop::Release)
        .await
        .unwrap();
    locks.faults().unwrap().slow_down(LATENCY);
    for (request, answers) in [
        (locks.lock("key", TTL), 2),
        (locks.lock("key", TTL).fenced(), 1),
    ] {
        let began = Instant::now();
        assert!(
            request
                .wait(LATENCY / 2)
                .acquire(OnDrop::Release)
                .await
                .is_err_and(|error| error.is_busy())
        );
        assert_eq!(began.elapsed(), LATENCY * answers);
    }
}

/// Without a server-side queue, the bits of the client id are random too.
#[tokio::test(start_paused = true)]
async fn tokens_have_no_common_prefix() {
    let locks = LockManager::in_memory();
    let mut prefixes = std::collections::BTreeSet::new();
    for key in ["a", "b", "c"] {
        let guard = locks.lock(key, TTL).acquire(OnDrop::Release).await.unwrap();
        prefixes.insert(guard.lease().target.token[..8].to_owned());
    }
    assert!(prefixes.len() > 1, "{prefixes:?}");
}

/// Otherwise a retry that finds no key would not report the lease as lost.
#[test]
fn unsupported_background_release_reports_unsent() {
    let (done, outcome) = std::sync::mpsc::channel();
    let on_done = Box::new(move |outcome| done.send(outcome).unwrap());
    MemoryBackend::default().release_in_background(
        &target("key", "token", Mode::Exclusive),
        Duration::ZERO,
        on_done,
    );
    assert!(matches!(outcome.try_recv(), Ok(BackgroundOutcome::Unsent)));
}

const KEYS: [&str; 3] = ["a", "b", "c"];
const MODES: [Mode; 3] = [Mode::Exclusive, Mode::Shared, Mode::Permits(1)];

/// Returns a store in which the returned target holds all of [`KEYS`].
fn holding_all(mode: Mode) -> (MemoryBackend, LockTarget) {
    let (store, mut all) = (MemoryBackend::default(), target("a", "token", mode));
    all.keys = KEYS.into_iter().map(Arc::from).collect();
    store.table().take(&all, Instant::now()).unwrap();
    (store, all)
}

/// Returns the time until each of [`KEYS`] expires.
fn expiries(store: &MemoryBackend) -> [Option<Duration>; 3] {
    let now = Instant::now();
    KEYS.map(|key| store.table().get(key, now)?.found(now)?.expires_in)
}

/// Guarantees 1 and 4.
#[tokio::test(start_paused = true)]
async fn any_held_key_blocks_an_acquisition_until_its_token_is_abandoned() {
    for (index, key) in KEYS.into_iter().enumerate() {
        for mode in MODES {
            let (store, all) = (MemoryBackend::default(), holding_all(mode).1);
            store.put(&key.into(), "other", TTL * 2);
            let acquire = async |abandoned: &[Arc<str>]| {
                let options = AcquireOptions {
                    abandoned,
                    ..AcquireOptions::default()
                };
                store
                    .acquire(&all, options, &InDoubt::default())
                    .await
                    .unwrap()
            };
            let AcquireReply::Held { key: held, watch } = acquire(&[]).await else {
                panic!("{key} was granted twice");
            };
            assert_eq!((held, watch.holder.unwrap().token()), (index, "other"));
            assert_eq!(
                expiries(&store),
                KEYS.map(|it| (it == key).then_some(TTL * 2))
            );
            acquire(&["other".into()]).await;
            assert_eq!(expiries(&store), [Some(TTL); 3], "{key}");
        }
    }
}

/// Guarantee 1.
#[tokio::test(start_paused = true)]
async fn extension_reaches_every_key() {
    for mode in MODES {
        let (store, all) = holding_all(mode);
        assert!(store.extend_target(&all, TTL * 3));
        assert_eq!(expiries(&store), [Some(TTL * 3); 3]);
        assert!(store.set_renewal(&all, Some(&RenewPolicy::default().into())));
        tokio::time::advance(TTL * 4).await;
        assert!(expiries(&store).iter().all(Option::is_some));
    }
}

/// Guarantees 1 to 4.
#[tokio::test(start_paused = true)]
async fn lease_is_lost_with_any_of_its_keys() {
    for lost in KEYS {
        for mode in MODES {
            let (store, all) = holding_all(mode);
            store.put(&lost.into(), "other", TTL);
            assert!(!store.check(&all).await.unwrap().held, "{lost}");
            assert!(!store.extend_target(&all, TTL * 2), "{lost}");
            assert_eq!(expiries(&store), [Some(TTL); 3], "{lost}");
            assert!(
                !store.set_renewal(&all, Some(&RenewPolicy::default().into())),
                "{lost}"
            );
            let released = store.release_target(&all, Duration::ZERO);
            assert!(!matches!(released, Released::Done), "{lost}");
            assert_eq!(
                expiries(&store),
                KEYS.map(|key| (key == lost).then_some(TTL))
            );
        }
    }
}

/// Guarantee 2.
#[tokio::test(start_paused = true)]
async fn every_key_is_retained_on_every_path() {
    for path in ["awaited", "immediate", "undo"] {
        let ((store, all), sent) = (holding_all(Mode::Exclusive), InDoubt::default());
        match path {
            "awaited" => drop(store.release(&all, TTL / 2, &sent).await),
            "immediate" => drop(store.release_now(&all, TTL / 2)),
            _ => drop(store.undo(&all, TTL / 2, &sent).await),
        }
        assert_eq!(expiries(&store), [Some(TTL / 2); 3], "{path}");
    }
}

/// Guarantee 4: on Redis, the next renewal would find the key gone.
#[tokio::test(start_paused = true)]
async fn renewal_ends_if_any_key_is_taken_away() {
    for key in KEYS {
        let locks = LockManager::in_memory();
        let guard = locks
            .lock_all(KEYS, TTL)
            .renew()
            .acquire(OnDrop::Release)
            .await
            .unwrap();
        assert!(locks.faults().unwrap().take_away(key));
        tokio::time::advance(TTL * 2).await;
        assert!(guard.is_lost(), "{key}");
        assert!(
            locks
                .lock_all(KEYS, TTL)
                .acquire(OnDrop::Release)
                .await
                .is_ok(),
            "{key}"
        );
    }
}

/// Guarantee 2.
#[tokio::test(start_paused = true)]
async fn reader_changes_only_its_own_hold() {
    let (store, now) = (MemoryBackend::default(), Instant::now());
    let readers = ["first", "second"].map(|token| target("key", token, Mode::Shared));
    for reader in &readers {
        store.table().take(reader, now).unwrap();
    }
    let left = |index: usize| {
        store.table().get("key", now).unwrap().holds[index]
            .1
            .expires
            - now
    };
    assert!(store.extend_target(&readers[1], TTL * 2));
    assert_eq!([0, 1].map(left), [TTL, TTL * 2]);
    store.release_target(&readers[1], TTL / 2);
    assert_eq!([0, 1].map(left), [TTL, TTL / 2]);
}
