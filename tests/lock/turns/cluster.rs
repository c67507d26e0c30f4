//! Turns in a cluster, where each node passes on what is published at another one.

use tests::cluster::{ClusterSet, Proxies};
use tests::proxy::Command;

use super::*;

/// Two managers, each behind proxies of its own.
async fn two(cluster: &ClusterSet) -> [(Proxies, LockManager); 2] {
    let connect = async || {
        let proxies = cluster.proxies();
        let builder = patient().address_map(proxies.address_map());
        let locks = builder.connect(&proxies.url()).await.unwrap();
        (proxies, locks)
    };
    [connect().await, connect().await]
}

/// How many scripts on this key it has sent since this was last asked. Those of turns are on lock and queue, an extension is on
/// the lock alone.
fn sent(proxies: &Proxies, key: &str) -> usize {
    let sent = proxies.all().flat_map(Proxy::take_commands);
    sent.filter(|command| command.is_script_on(key)).count()
}

/// Promise 10: the one that waits is given the lock, and need not ask again.
#[tokio::test]
async fn a_waiter_need_not_ask_again() {
    let cluster = ClusterSet::start_small().await;
    let [(_way, one), (proxies, other)] = two(&cluster).await;
    let node = cluster.owner_of(KEY).await;
    let held = one.lock("order:1", TTL).acquire().await.unwrap();
    let waiter = waiting(&other);
    eventually("it waits", PATIENCE, async || node.call::<i64>(&["LLEN", QUEUE]).await == 1).await;
    // By now the holder has heard of it: over the same connection, as this key is in the same slot. A change of the lock
    // itself would have the waiter look.
    release(one.lock(format!("{{{KEY}}}"), TTL).acquire().await.unwrap()).await;
    sent(&proxies, QUEUE);
    let released = Instant::now();
    release(held).await;
    let guard = waiter.await.unwrap().unwrap();
    let is_late = may_ask_again(released);
    let asked = sent(&proxies, QUEUE);
    assert!(asked == 0 || is_late, "{asked}");
    assert_eq!(node.get(KEY).await.as_deref(), Some(guard.token()));
    release(guard).await;
    eventually("nothing is left", PATIENCE, async || cluster.keys("*").await.is_empty()).await;
}

/// Promise 1: a node that has taken over grants the lock, and takes that back because it has no listener. The waiter hears of
/// it all the same, from the node at which it has asked.
#[tokio::test]
async fn a_grant_that_another_node_passes_on_is_not_believed() {
    let cluster = ClusterSet::start_small().await;
    let [(_way, one), (proxies, other)] = two(&cluster).await;
    let node = cluster.owner_of(KEY).await;
    let elsewhere = cluster.nodes().iter().find(|other| other.port() != node.port()).unwrap();
    let held = one.lock("order:1", TTL).acquire().await.unwrap();
    let waiter = waiting(&other);
    eventually("it waits", PATIENCE, async || node.call::<i64>(&["LLEN", QUEUE]).await == 1).await;
    let entries: Vec<String> = node.call(&["LRANGE", QUEUE, "0", "-1"]).await;
    let [channel, _, token] = entries[0].split(' ').collect::<Vec<_>>()[..] else { panic!("{entries:?}") };
    let name: String = elsewhere.call(&["CLUSTER", "MYID"]).await;
    let (seconds, micros): (u64, u64) = node.call(&["TIME"]).await;
    let now = seconds * 1000 + micros / 1000;
    sent(&proxies, KEY);
    let _: i64 = elsewhere.call(&["PUBLISH", channel, &format!("{name} {now} {now} {token}")]).await;
    // Another message behind it, over the same way, has the waiter look at the lock.
    let _: i64 = elsewhere
        .call(&[
            "PUBLISH",
            channel,
            &format!("{} free {token}", node.call::<String>(&["CLUSTER", "MYID"]).await),
        ])
        .await;
    eventually("it looks", PATIENCE, async || sent(&proxies, KEY) > 0).await;
    assert!(!waiter.is_finished());
    assert_eq!(node.get(KEY).await.as_deref(), Some(held.token()));
    release(held).await;
    release(waiter.await.unwrap().unwrap()).await;
}

/// Promise 10: a key whose queue cannot be in its slot is waited for without one.
#[tokio::test]
async fn a_key_with_half_a_tag_has_no_queue() {
    let cluster = ClusterSet::start_small().await;
    let [(_way, one), (proxies, other)] = two(&cluster).await;
    let take = |locks: &LockManager| locks.lock("x}y", TTL).wait(PATIENCE).acquire();
    let held = take(&one).await.unwrap();
    let waiter = tokio::spawn(take(&other));
    let is_asked = |command: &Command| command.is_script_on("lock:x}y");
    proxies.before(cluster.owner_of("lock:x}y").await).wait_for_where(is_asked).await;
    release(held).await;
    release(waiter.await.unwrap().unwrap()).await;
    let sent = proxies.all().flat_map(Proxy::commands);
    assert!(sent.flat_map(|command| command.words()).all(|word| !word.starts_with("queue:{")));
}
