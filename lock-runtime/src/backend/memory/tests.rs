use super::*;
use crate::LockManager;
use crate::backend::BackgroundOutcome;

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
    let _reader = locks.lock("key", TTL).shared().acquire().await.unwrap();
    locks.faults().unwrap().slow_down(LATENCY);
    for (request, answers) in [
        (locks.lock("key", TTL), 2),
        (locks.lock("key", TTL).fenced(), 1),
    ] {
        let began = Instant::now();
        assert!(
            request
                .wait(LATENCY / 2)
                .acquire()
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
        let guard = locks.lock(key, TTL).acquire().await.unwrap();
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

/// Guarantee 1.
#[tokio::test(start_paused = true)]
async fn extension_reaches_every_key() {
    let locks = LockManager::in_memory();
    let guard = locks.lock_all(["a", "b"], TTL).await.unwrap();
    guard.extend(TTL * 3).await.unwrap();
    tokio::time::advance(TTL * 2).await;
    for key in ["a", "b"] {
        assert!(locks.inspect(key).await.unwrap().is_some(), "{key}");
    }
}

/// Guarantee 1, guarantee 4.
#[tokio::test(start_paused = true)]
async fn lease_is_lost_with_any_of_its_keys() {
    for lost in ["a", "b"] {
        let store = MemoryBackend::default();
        let mut both = target("a", "token", Mode::Exclusive);
        both.keys.push("b".into());
        store.table().take(&both, Instant::now()).unwrap();
        store.put(&lost.into(), "other", TTL);
        assert!(!store.check(&both).await.unwrap().held, "{lost}");
        assert!(!store.extend_target(&both, TTL), "{lost}");
        assert!(
            !store.set_renewal(&both, Some(RenewPolicy::default())),
            "{lost}"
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
