//! Runs a case on a manager whose connections use `CLIENT TRACKING`, and checks the table afterwards.

use std::cell::Cell;
use std::pin::pin;

use lock_runtime::{Key, LockGuard, LockManager, LockRequest};
use tests::cluster::ClusterSet;
use tests::locks::{TTL, hold, lock_exclusive, lock_shared};
use tests::managers::patient;
use tests::poll::poll_once;
use tests::quorum::QuorumSet;
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Mode {
    Plain,
    Fenced,
    Shared,
    Permit,
    SeveralKeys,
    SeveralSharedKeys,
}

/// What has become of the call that sent `CLIENT TRACKING`.
#[derive(Clone, Copy, Debug, PartialEq)]
enum FirstWatcher {
    ReadsItsReply,
    IsDroppedBeforeItsReply,
}

enum Servers {
    Single(Box<RedisServer>),
    Cluster(ClusterSet),
    Quorum(QuorumSet),
}

pub(super) struct Deployment {
    servers: Servers,
    url: String,
    other_process: LockManager,
    cases: Cell<u32>,
}

impl Deployment {
    /// Starts a single server, a Cluster and a quorum.
    pub(super) async fn all() -> Vec<Self> {
        let single = RedisServer::start().await;
        let cluster = ClusterSet::start_small().await;
        let quorum = QuorumSet::start(3).await;
        let mut all = Vec::new();
        for (url, servers) in [
            (single.url(), Servers::Single(Box::new(single))),
            (cluster.url(), Servers::Cluster(cluster)),
            (quorum.url(), Servers::Quorum(quorum)),
        ] {
            all.push(Self {
                other_process: patient().connect(&url).await.unwrap(),
                servers,
                url,
                cases: Cell::new(0),
            });
        }
        all
    }

    fn is_quorum(&self) -> bool {
        matches!(self.servers, Servers::Quorum(_))
    }

    /// Checks a case in each lock mode that the deployment supports.
    pub(super) async fn each_mode(&self, name: &str, case: impl AsyncFn(&Scene<'_>)) {
        use Mode::{Fenced, Permit, Plain, SeveralKeys, SeveralSharedKeys, Shared};

        for mode in [
            Plain,
            Fenced,
            Shared,
            Permit,
            SeveralKeys,
            SeveralSharedKeys,
        ] {
            if !(self.is_quorum() && matches!(mode, Fenced | Permit)) {
                self.check(name, mode, &case).await;
            }
        }
    }

    /// Checks a case that does not depend on the lock mode.
    pub(super) async fn once(&self, name: &str, case: impl AsyncFn(&Scene<'_>)) {
        self.check(name, Mode::Plain, &case).await;
    }

    async fn check(&self, name: &str, mode: Mode, case: &impl AsyncFn(&Scene<'_>)) {
        for watcher in [
            FirstWatcher::ReadsItsReply,
            FirstWatcher::IsDroppedBeforeItsReply,
        ] {
            let what = format!("{name}: {mode:?}, {watcher:?}, {}", self.url);
            println!("{what}");
            let scene = Scene {
                deployment: self,
                locks: patient().connect(&self.url).await.unwrap(),
                key: format!("{{{}}}:b", self.cases.replace(self.cases.get() + 1)),
                mode,
            };
            scene.enable_tracking(watcher).await;
            case(&scene).await;
            // Waits for background releases and cleanups.
            scene.locks.shutdown(PATIENCE).await.unwrap();
            // The other keys and the fencing counter are tracked only until they expire.
            eventually(format!("no entry after {what}"), PATIENCE, async || {
                self.delete("*").await;
                self.tracked_keys().await == 0
            })
            .await;
        }
    }

    pub(super) fn servers(&self) -> &[RedisServer] {
        match &self.servers {
            Servers::Single(server) => std::slice::from_ref(server),
            Servers::Cluster(cluster) => cluster.nodes(),
            Servers::Quorum(quorum) => quorum.servers(),
        }
    }

    /// Returns the number of servers that store each lock.
    fn copies(&self) -> usize {
        if self.is_quorum() { 3 } else { 1 }
    }

    async fn tracked_keys(&self) -> usize {
        let mut total = 0;
        for server in self.servers() {
            total += server.tracked_keys().await;
        }
        total
    }

    /// Waits until this many servers have the key.
    async fn wait_for_copies(&self, key: &str, copies: usize) {
        eventually(format!("{copies} copies of {key}"), PATIENCE, async || {
            let mut found = 0;
            for server in self.servers() {
                found += server.keys(key).await.len();
            }
            found == copies
        })
        .await;
    }

    /// Deletes the keys that match a pattern. That leaves the entries of absent keys in the table.
    async fn delete(&self, pattern: &str) {
        for server in self.servers() {
            for key in server.keys(pattern).await {
                server.del(&key).await;
            }
        }
    }
}

/// Makes a manager's connection to a single server use `CLIENT TRACKING`.
pub(super) async fn enable_tracking(server: &RedisServer, locks: &LockManager) {
    let guard = lock_exclusive(locks, "first").await.unwrap();
    let is_tracked = async || server.tracked_keys().await == 1;
    tokio::select! {
        () = guard.lost() => panic!("the lease was lost"),
        () = eventually("the key is tracked", PATIENCE, is_tracked) => {}
    }
    guard.release().await;
}

/// The manager and the unused key of one case.
pub(super) struct Scene<'a> {
    deployment: &'a Deployment,
    pub(super) locks: LockManager,
    pub(super) key: String,
    mode: Mode,
}

impl Scene<'_> {
    /// Returns once each server of the key has tracked a read, so that a case cannot pass for lack
    /// of tracking.
    async fn enable_tracking(&self, watcher: FirstWatcher) {
        let name = format!("{}:first", self.key);
        let guard = lock_exclusive(&self.locks, &name).await.unwrap();
        let guard = self.stored(guard).await;
        if watcher == FirstWatcher::ReadsItsReply {
            tokio::select! {
                () = guard.lost() => panic!("the lease was lost"),
                () = self.wait_until_watched() => {}
            }
        } else {
            assert!(poll_once(pin!(guard.lost())).is_pending());
        }
        eventually("each server tracks the key", PATIENCE, async || {
            self.locks.inspect(&name).await.unwrap();
            self.deployment.tracked_keys().await == self.deployment.copies()
        })
        .await;
        guard.release().await;
        eventually("the table is empty", PATIENCE, async || {
            self.deployment.tracked_keys().await == 0
        })
        .await;
    }

    pub(super) fn full_key(&self) -> String {
        format!("lock:{}", self.key)
    }

    /// Returns a request for the key, in the mode of the case. Of several keys, it is the middle one.
    pub(super) fn request(&self) -> LockRequest {
        let one = self.locks.lock(Key::verbatim(&self.key), TTL);
        let keys = ["a", "b", "c"].map(|name| self.key.replace('b', name));
        let several = self
            .locks
            .lock_all(keys.into_iter().map(Key::verbatim), TTL);
        match self.mode {
            Mode::Plain => one,
            Mode::Fenced => one.fenced(),
            Mode::Shared => one.shared(),
            Mode::Permit => one.permits(1),
            Mode::SeveralKeys => several,
            Mode::SeveralSharedKeys => several.shared(),
        }
    }

    /// Waits until the slowest server of a quorum has the lock too.
    async fn stored(&self, guard: LockGuard) -> LockGuard {
        let copies = self.deployment.copies();
        self.deployment.wait_for_copies(guard.key(), copies).await;
        guard
    }

    pub(super) async fn hold(&self) -> LockGuard {
        let guard = hold(self.request()).await;
        let guard = self.stored(guard).await;
        if self.deployment.is_quorum() {
            // A release waits for the slowest server's reply, which a blocked runtime cannot read.
            // Unlike other calls, `list` waits for every server, and its replies follow the grants.
            self.locks.list("no such key*").await.unwrap();
            tokio::task::yield_now().await;
        }
        guard
    }

    /// Acquires the key exclusively in another process.
    pub(super) async fn hold_elsewhere(&self) -> LockGuard {
        let guard = lock_exclusive(&self.deployment.other_process, &self.key);
        self.stored(guard.await.unwrap()).await
    }

    /// Acquires the key as a reader in another process, which makes it a sorted set.
    pub(super) async fn read_elsewhere(&self) -> LockGuard {
        let guard = lock_shared(&self.deployment.other_process, &self.key);
        self.stored(guard.await.unwrap()).await
    }

    pub(super) async fn hold_and_delete(&self) -> LockGuard {
        let guard = self.hold().await;
        self.deployment.delete(&self.full_key()).await;
        guard
    }

    /// Waits for one server, because a quorum does not wait for its slowest.
    pub(super) async fn wait_until_watched(&self) {
        eventually("the key is tracked", PATIENCE, async || {
            self.deployment.tracked_keys().await > 0
        })
        .await;
    }
}
