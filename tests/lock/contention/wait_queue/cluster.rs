//! The wait queue in a Cluster, where every node forwards the messages published on other nodes.

use lock_runtime::{Key, OnDrop};
use tests::clients::Connection;
use tests::cluster::{ClusterSet, Proxies, slot_of};
use tests::locks::{TWO_LINES, has_line_break, hold};
use tests::proxy::Command;

use super::*;

/// Connects two managers, each through separate proxies.
async fn two(cluster: &ClusterSet) -> [(Proxies, LockManager); 2] {
    let connect = async || {
        let proxies = cluster.proxies();
        let builder = patient().address_map(proxies.address_map());
        let locks = builder.connect(&proxies.url()).await.unwrap();
        (proxies, locks)
    };
    [connect().await, connect().await]
}

/// Returns how many scripts that name `key` were sent since the previous call of this function.
/// Queue scripts name both the lock and its queue, and an extension names only the lock.
fn sent(proxies: &Proxies, key: &str) -> usize {
    let sent = proxies.all().flat_map(Proxy::take_commands);
    sent.filter(|command| command.is_script_on(key)).count()
}

/// Covers guarantee 10 (fairness) and guarantee 12 (full lease).
#[tokio::test]
async fn waiter_claims_its_reservation_with_one_request() {
    let cluster = ClusterSet::start_small().await;
    let [(_holder_proxies, one), (proxies, other)] = two(&cluster).await;
    let node = cluster.owner_of(KEY).await;
    let held = hold(one.lock("order:1", TTL)).await;
    let waiter = spawn_waiter(&other);
    eventually("the waiter is queued", PATIENCE, async || {
        node.call::<i64>(&["LLEN", QUEUE]).await == 1
    })
    .await;
    // Make a round trip on the holder's connection with another key in the same slot, so that the
    // holder has received the notification about the waiter. Changing the lock itself would make
    // the waiter retry.
    release(hold(one.lock(Key::verbatim(format!("{{{KEY}}}")), TTL)).await).await;
    sent(&proxies, QUEUE);
    release(held).await;
    let guard = waiter.await.unwrap().unwrap();
    assert_eq!(sent(&proxies, QUEUE), 1);
    assert!(guard.remaining() > TTL / 2);
    assert_eq!(node.get(KEY).await.as_deref(), Some(guard.token()));
    release(guard).await;
    eventually("all keys are deleted", PATIENCE, async || {
        cluster.keys("*").await.is_empty()
    })
    .await;
}

/// After a failover, the new primary reserves the lock, and rolls the reservation back because the
/// waiter is not subscribed there. The Cluster still forwards the message to the waiter, which must
/// ignore it (guarantee 1).
#[tokio::test]
async fn reservation_message_from_another_node_is_ignored() {
    let cluster = ClusterSet::start_small().await;
    let [(_holder_proxies, one), (proxies, other)] = two(&cluster).await;
    let node = cluster.owner_of(KEY).await;
    let elsewhere = cluster
        .nodes()
        .iter()
        .find(|other| other.port() != node.port())
        .unwrap();
    let held = hold(one.lock("order:1", TTL)).await;
    let waiter = spawn_waiter(&other);
    eventually("the waiter is queued", PATIENCE, async || {
        node.call::<i64>(&["LLEN", QUEUE]).await == 1
    })
    .await;
    let entries: Vec<String> = node.call(&["LRANGE", QUEUE, "0", "-1"]).await;
    let [channel, _, token, ..] = entries[0].split(' ').collect::<Vec<_>>()[..] else {
        panic!("{entries:?}")
    };
    let name: String = elsewhere.call(&["CLUSTER", "MYID"]).await;
    let (seconds, micros): (u64, u64) = node.call(&["TIME"]).await;
    let now = seconds * 1000 + micros / 1000;
    sent(&proxies, KEY);
    let _: i64 = elsewhere
        .call(&["PUBLISH", channel, &format!("{name} 0 {now} {token}")])
        .await;
    // Publish a second message through the same node. It makes the waiter retry, which shows that
    // the first message has arrived too.
    let _: i64 = elsewhere
        .call(&[
            "PUBLISH",
            channel,
            &format!(
                "{} free {token}",
                node.call::<String>(&["CLUSTER", "MYID"]).await
            ),
        ])
        .await;
    eventually("the waiter retries", PATIENCE, async || {
        sent(&proxies, KEY) > 0
    })
    .await;
    assert!(!waiter.is_finished());
    assert_eq!(node.get(KEY).await.as_deref(), Some(held.token()));
    release(held).await;
    release(waiter.await.unwrap().unwrap()).await;
}

/// Redis Software rejects `CLUSTER MYID`. Callers then wait without the queue.
#[tokio::test]
async fn cluster_that_hides_its_node_ids_causes_one_warning() {
    let (recorder, _guard) = events::Recorder::install();
    let cluster = ClusterSet::start_small().await;
    let proxies = cluster.proxies();
    for proxy in proxies.all() {
        let asks_for_id = |command: &Command| command.words() == ["CLUSTER", "MYID"];
        proxy.every_where(asks_for_id, Fault::error("ERR command is not allowed"));
    }
    let builder = patient().address_map(proxies.address_map());
    let locks = builder.connect(&proxies.url()).await.unwrap();
    let node = cluster.owner_of(KEY).await;
    node.set_px(KEY, "someone else", 60_000).await;
    let waiter = spawn_waiter(&locks);
    let warnings = || {
        let mut events = recorder.events();
        events.retain(|event| event.field("outcome") == "no_turns");
        events
    };
    eventually("the warning is logged", PATIENCE, async || {
        !warnings().is_empty()
    })
    .await;
    node.del(KEY).await;
    release(waiter.await.unwrap().unwrap()).await;
    let warnings = warnings();
    assert!(
        warnings.len() == 1 && warnings[0].field("error").contains("not allowed"),
        "{warnings:?}"
    );
}

/// If the queue cannot be in the key's slot, callers wait without it (guarantee 10).
#[tokio::test]
async fn key_with_unbalanced_hash_tag_has_no_queue() {
    let cluster = ClusterSet::start_small().await;
    let [(_holder_proxies, one), (proxies, other)] = two(&cluster).await;
    let take = |locks: &LockManager| {
        locks
            .lock("x}y", TTL)
            .wait(PATIENCE)
            .acquire(OnDrop::Release)
    };
    let held = take(&one).await.unwrap();
    let waiter = tokio::spawn(take(&other));
    let is_attempt = |command: &Command| command.is_script_on("lock:x}y");
    proxies
        .for_node(cluster.owner_of("lock:x}y").await)
        .wait_for_where(is_attempt)
        .await;
    release(held).await;
    release(waiter.await.unwrap().unwrap()).await;
    let sent = proxies.all().flat_map(Proxy::commands);
    assert!(
        sent.flat_map(|command| command.words())
            .all(|word| !word.starts_with("queue:{"))
    );
}

/// Waits until the node that owns the lock has `channels` shard channels. Returns immediately on
/// Redis 6.2, which has no shard channels.
async fn wait_for_shard_channels(cluster: &ClusterSet, channels: usize) {
    if cluster.has_shard_channels().await {
        let node = cluster.owner_of(KEY).await;
        let named = async || node.call::<Vec<String>>(&["PUBSUB", "SHARDCHANNELS"]).await;
        eventually(
            "the node has the expected shard channels",
            PATIENCE,
            async || named().await.len() == channels,
        )
        .await;
    }
}

/// Returns how many `PUBLISH` and `SPUBLISH` messages the node has forwarded to other nodes. The
/// test cluster has no replicas, so every forwarded message went to another shard.
async fn forwarded_messages(node: &RedisServer) -> u64 {
    let info: String = node.call(&["CLUSTER", "INFO"]).await;
    let counts = info.lines().filter_map(|line| {
        line.strip_prefix("cluster_stats_messages_publish")?
            .split_once("_sent:")
    });
    counts.map(|(_, count)| count.parse::<u64>().unwrap()).sum()
}

/// Hands the lock to the second manager once it is queued and `ready` has completed. Returns
/// whether any message was sent to other shards.
async fn is_broadcast(
    cluster: &ClusterSet,
    both: &[(Proxies, LockManager); 2],
    ready: impl Future,
) -> bool {
    let [(_, one), (_, other)] = both;
    let node = cluster.owner_of(KEY).await;
    let held = hold(one.lock("order:1", TTL)).await;
    let waiter = spawn_waiter(other);
    eventually("the waiter is queued", PATIENCE, async || {
        node.exists(QUEUE).await
    })
    .await;
    ready.await;
    // Make a round trip on the holder's connection, so that the holder has received the
    // notification that the other process is waiting.
    release(hold(one.lock(Key::verbatim(format!("{{{KEY}}}")), TTL)).await).await;
    let before = forwarded_messages(node).await;
    release(held).await;
    let guard = waiter.await.unwrap().unwrap();
    assert_eq!(node.get(KEY).await.as_deref(), Some(guard.token()));
    release(guard).await;
    forwarded_messages(node).await > before
}

/// The hand-off message stays within its shard, even after the slot has moved away and back
/// (guarantees 5 and 10).
#[tokio::test]
async fn handoff_is_not_broadcast_to_other_shards() {
    let cluster = ClusterSet::start_small().await;
    let both = two(&cluster).await;
    let slot = slot_of(KEY);
    let here = cluster.owner_of(KEY).await;
    let there = cluster
        .nodes()
        .iter()
        .find(|node| node.port() != here.port())
        .unwrap();
    for (from, to) in [(here, there), (there, here), (here, there)] {
        let is_broadcast =
            is_broadcast(&cluster, &both, wait_for_shard_channels(&cluster, 1)).await;
        assert_eq!(is_broadcast, !cluster.has_shard_channels().await);
        cluster.move_slots(slot..=slot, from, to).await;
    }
}

/// A shard channel contains the key, and a node may not know `SSUBSCRIBE` (guarantee 14).
#[tokio::test]
async fn key_with_a_line_break_is_handed_off_without_a_shard_channel() {
    let cluster = ClusterSet::start_small().await;
    let [(_holder_proxies, one), (proxies, other)] = two(&cluster).await;
    let node = cluster.owner_of(KEY).await;
    // Both keys are in one slot, so their subscriptions would be sent in this order.
    for key in [TWO_LINES, "plain"].map(|name| format!("{{{KEY}}}:{name}")) {
        let held = hold(one.lock(Key::verbatim(&*key), TTL)).await;
        let queue = format!("queue:{}", held.key());
        let (guard, ()) = tokio::join!(
            other
                .lock(Key::verbatim(&*key), TTL)
                .wait(PATIENCE)
                .acquire(OnDrop::Release),
            async {
                let is_queued = async || node.exists(&queue).await;
                eventually("the waiter is queued", PATIENCE, is_queued).await;
                release(held).await;
            }
        );
        release(guard.unwrap()).await;
    }
    let subscriptions = || {
        let sent = proxies.all().flat_map(Proxy::commands);
        sent.filter(|command| command.is("SSUBSCRIBE"))
    };
    eventually("the waiter subscribes", PATIENCE, async || {
        subscriptions().next().is_some()
    })
    .await;
    assert!(!subscriptions().any(|command| has_line_break(&command)));
}

/// A message on the shard channel makes the waiter send a request to claim the lock. The message
/// itself does not grant the lock (guarantees 10 and 12).
#[tokio::test]
async fn shard_channel_message_makes_the_waiter_send_a_claim() {
    let cluster = ClusterSet::start_small().await;
    let [(_holder_proxies, one), (proxies, other)] = two(&cluster).await;
    let node = cluster.owner_of(KEY).await;
    let held = hold(one.lock("order:1", TTL)).await;
    let waiter = spawn_waiter(&other);
    eventually("the waiter is queued", PATIENCE, async || {
        node.exists(QUEUE).await
    })
    .await;
    wait_for_shard_channels(&cluster, 1).await;
    let entry: String = node.call(&["LINDEX", QUEUE, "0"]).await;
    let [channel, _, token, ..] = entry.split(' ').collect::<Vec<_>>()[..] else {
        panic!("{entry}")
    };
    let name = node.call::<String>(&["CLUSTER", "MYID"]).await;
    let shard = format!("{channel}:{QUEUE}");
    let [publish, channel] = if cluster.has_shard_channels().await {
        ["SPUBLISH", &shard]
    } else {
        ["PUBLISH", channel]
    };
    sent(&proxies, QUEUE);
    node.call::<()>(&[publish, channel, &format!("{name} 0 0 {token}")])
        .await;
    eventually("the waiter sends a claim", PATIENCE / 2, async || {
        sent(&proxies, QUEUE) > 0
    })
    .await;
    assert!(!waiter.is_finished());
    assert_eq!(node.get(KEY).await.as_deref(), Some(held.token()));
}

/// When the slot migrates, the node ends the shard subscription with a message that looks like a
/// reply. That message must not be taken for the reply to a lock request (guarantees 1 and 10).
#[tokio::test]
async fn unsubscribe_message_after_slot_migration_is_not_mistaken_for_a_reply() {
    let cluster = ClusterSet::start_small().await;
    let [(_holder_proxies, one), (proxies, other)] = two(&cluster).await;
    let slot = slot_of(KEY);
    let here = cluster.owner_of(KEY).await;
    let there = cluster
        .nodes()
        .iter()
        .find(|node| node.port() != here.port())
        .unwrap();
    let held = hold(one.lock("order:1", TTL)).await;
    let waiter = spawn_waiter(&other);
    let listens = proxies
        .for_node(here)
        .wait_for("SSUBSCRIBE")
        .await
        .connection;
    wait_for_shard_channels(&cluster, 1).await;
    cluster.move_slots(slot..=slot, here, there).await;
    release(held).await;
    release(waiter.await.unwrap().unwrap()).await;
    let sent = proxies.for_node(here).commands();
    assert!(
        !sent
            .iter()
            .any(|sent| sent.connection == listens && sent.words().contains(&KEY.to_owned()))
    );
}

/// Covers guarantee 9 (recovery) and guarantee 10 (fairness).
#[tokio::test]
async fn handoff_is_broadcast_if_acl_denies_shard_channels() {
    let cluster = ClusterSet::start_small().await;
    let node = cluster.owner_of(KEY).await;
    for (without, channels) in [("-ssubscribe", 0), ("-spublish", 1)] {
        if cluster.has_shard_channels().await {
            node.call::<()>(&["ACL", "SETUSER", "default", "+@all", without])
                .await;
        }
        assert!(
            is_broadcast(
                &cluster,
                &two(&cluster).await,
                wait_for_shard_channels(&cluster, channels)
            )
            .await
        );
    }
}

/// The waiter does not subscribe if its connection for notifications reaches another node than its
/// main connection. That node could be a replica, whose subscribers the primary does not count. The
/// primary would then withdraw a reservation that the waiter has received (guarantee 1).
#[tokio::test]
async fn waiter_does_not_subscribe_if_its_new_connection_reaches_a_different_node() {
    let cluster = ClusterSet::start_small().await;
    let both = two(&cluster).await;
    let [_, (proxies, other)] = &both;
    let proxy = proxies.for_node(cluster.owner_of(KEY).await);
    release(hold(other.lock("order:1", TTL)).await).await;
    drop(proxy.take_commands());
    // Fake the node ID in every `CLUSTER` reply, not only the next one, because the library's
    // background thread also opens a connection.
    proxy.every("CLUSTER", Fault::Reply(b"+another\r\n".to_vec()));
    assert!(is_broadcast(&cluster, &both, proxy.wait_for("CLUSTER")).await);
    assert!(!proxy.commands().iter().any(|sent| sent.is("SSUBSCRIBE")));
}

/// However often a process waits, it needs only one subscriber connection, and one subscription for
/// each lock (guarantee 5).
#[tokio::test]
async fn repeated_waits_reuse_the_subscription() {
    let cluster = ClusterSet::start_small().await;
    let both = two(&cluster).await;
    for _ in 0..3 {
        is_broadcast(&cluster, &both, wait_for_shard_channels(&cluster, 1)).await;
    }
    let sent = both[1].0.all().flat_map(Proxy::commands);
    assert!(sent.filter(|sent| sent.is("SSUBSCRIBE")).count() <= 1);
}

/// The waiter's connection for shard channels closes, while its other connections stay open. The
/// waiter is then notified on the ordinary channel, and a later waiter subscribes again. On Redis
/// 6.2 there is no connection for shard channels (guarantees 9 and 10).
#[tokio::test]
async fn waiter_is_served_after_shard_connection_closes() {
    let cluster = ClusterSet::start_small().await;
    let both = two(&cluster).await;
    let node = cluster.owner_of(KEY).await;
    let proxy = both[1].0.for_node(node);
    let listeners = usize::from(cluster.has_shard_channels().await);
    let listens = |client: &Connection| client.field("ssub") == "1";
    let kill = async {
        wait_for_shard_channels(&cluster, 1).await;
        // Prevent a new subscription before this hand-off.
        proxy.every("SSUBSCRIBE", Fault::HoldRequest);
        assert_eq!(node.kill_connections_where(listens).await, listeners);
    };
    assert!(is_broadcast(&cluster, &both, kill).await);
    proxy.clear_faults();
    proxy.release();
    eventually(
        "the process has subscribed again",
        PATIENCE * 3,
        async || {
            is_broadcast(&cluster, &both, async {}).await;
            node.clients().await.into_iter().filter(listens).count() == listeners
        },
    )
    .await;
}
