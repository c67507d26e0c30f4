//! The slot map: which Cluster node owns which slot.

use std::collections::HashMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use redis::Value;

use crate::client::router::node::Node;
use crate::client::slots::{SLOTS, Slot};

/// A host and port as the Cluster announces them. An empty host means the node that replied.
pub(crate) type Announced = (String, u16);

/// The host of a node that has no host name, in a Cluster that prefers host names.
pub(crate) const NO_NAME: &str = "?";

/// An inclusive range of slots and its owner.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Range {
    pub(crate) first: u16,
    pub(crate) last: u16,
    pub(crate) owner: Announced,
    /// The node ids of the owner and then of its replicas, as far as the server reveals them.
    pub(crate) ids: Vec<String>,
}

pub(crate) struct SlotMap {
    /// Keyed by `host:port`.
    nodes: HashMap<String, Arc<Node>>,
    owners: Vec<Option<Arc<Node>>>,
}

impl SlotMap {
    pub(crate) fn new() -> Self {
        Self {
            nodes: HashMap::new(),
            owners: vec![None; usize::from(SLOTS)],
        }
    }

    /// Returns `true` if any slot has a known owner.
    pub(crate) fn is_known(&self) -> bool {
        self.owners.iter().any(Option::is_some)
    }

    pub(crate) fn owner(&self, slot: u16) -> Option<&Arc<Node>> {
        self.owners.get(usize::from(slot))?.as_ref()
    }

    pub(crate) fn owns_a_slot(&self, node: &Arc<Node>) -> bool {
        self.owners.iter().flatten().any(|it| Arc::ptr_eq(it, node))
    }

    /// Returns the node with this name, and creates it if necessary.
    pub(crate) fn node(&mut self, name: String, make: impl FnOnce() -> Node) -> Arc<Node> {
        Arc::clone(self.nodes.entry(name).or_insert_with(|| Arc::new(make())))
    }

    pub(crate) fn nodes(&self) -> impl Iterator<Item = &Arc<Node>> {
        self.nodes.values()
    }

    /// Sets the owner of one slot, and tells the previous owner's observer.
    pub(crate) fn set_owner(&mut self, slot: Slot, owner: &Arc<Node>) {
        let Some(entry) = self.owners.get_mut(usize::from(slot.0)) else {
            return;
        };
        if let Some(before) = entry.replace(Arc::clone(owner))
            && !Arc::ptr_eq(&before, owner)
        {
            before.note_slots_moved(&[slot]);
        }
    }

    /// Replaces all owners, and reports every slot that has moved.
    pub(crate) fn set_owners(&mut self, owned: Vec<(RangeInclusive<u16>, Arc<Node>)>) {
        let before = std::mem::replace(&mut self.owners, vec![None; usize::from(SLOTS)]);
        for (slots, owner) in owned {
            for slot in slots {
                if let Some(entry) = self.owners.get_mut(usize::from(slot)) {
                    *entry = Some(Arc::clone(&owner));
                }
            }
        }
        let mut left: HashMap<*const Node, (Arc<Node>, Vec<Slot>)> = HashMap::new();
        for (slot, (before, now)) in (0..).zip(before.into_iter().zip(&self.owners)) {
            if let Some(before) = before
                && now.as_ref().is_none_or(|now| !Arc::ptr_eq(now, &before))
            {
                left.entry(Arc::as_ptr(&before))
                    .or_insert_with(|| (before, Vec::new()))
                    .1
                    .push(Slot(slot));
            }
        }
        for (owner, slots) in left.into_values() {
            owner.note_slots_moved(&slots);
        }
        self.forget_idle_nodes();
    }

    /// Removes the nodes that own no slot.
    fn forget_idle_nodes(&mut self) {
        let mut busy: Vec<_> = self.owners.iter().flatten().map(Arc::as_ptr).collect();
        // Adjacent slots usually have the same owner.
        busy.dedup();
        self.nodes
            .retain(|_, node| busy.contains(&Arc::as_ptr(node)));
    }
}

/// Parses the reply to `CLUSTER SLOTS`. Returns `None` if it is malformed.
pub(crate) fn parse_slots(reply: &Value) -> Option<Vec<Range>> {
    let Value::Array(entries) = reply else {
        return None;
    };
    entries.iter().map(parse_range).collect()
}

fn parse_range(entry: &Value) -> Option<Range> {
    let Value::Array(entry) = entry else {
        return None;
    };
    let [Value::Int(first), Value::Int(last), Value::Array(owner), ..] = &entry[..] else {
        return None;
    };
    let [host, Value::Int(port), more @ ..] = &owner[..] else {
        return None;
    };
    let host = match host {
        // The node has no host name. Its IP address is in the metadata after its id.
        Value::BulkString(host) if host == NO_NAME.as_bytes() => {
            more.get(1).and_then(address_in).unwrap_or_default()
        }
        Value::BulkString(host) => String::from_utf8(host.clone()).ok()?,
        Value::SimpleString(host) => host.clone(),
        // The node does not know its own address.
        Value::Nil => String::new(),
        _ => return None,
    };
    let slot = |number: &i64| u16::try_from(*number).ok().filter(|slot| *slot < SLOTS);
    Some(Range {
        first: slot(first)?,
        last: slot(last)?,
        owner: (host, u16::try_from(*port).ok()?),
        ids: entry[2..].iter().map_while(id_of).collect(),
    })
}

fn id_of(node: &Value) -> Option<String> {
    redis::from_redis_value_ref(node.as_sequence()?.get(2)?).ok()
}

/// Extracts the IP address from a node's metadata.
fn address_in(more: &Value) -> Option<String> {
    redis::from_redis_value_ref::<HashMap<String, String>>(more)
        .ok()?
        .remove("ip")
}

/// Parses the address in a `MOVED` or `ASK` reply: `host:port`, `:port`, or an IPv6 host with or
/// without brackets.
pub(crate) fn parse_address(text: &str) -> Option<Announced> {
    let (host, port) = text.rsplit_once(':')?;
    let host = host
        .strip_prefix('[')
        .and_then(|host| host.strip_suffix(']'))
        .unwrap_or(host);
    Some((host.to_owned(), port.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_cluster_slots() {
        let bulk = |text: &str| Value::BulkString(text.as_bytes().to_vec());
        let node = |host, port| {
            Value::Array(vec![
                host,
                Value::Int(port),
                bulk("id"),
                Value::Array(vec![]),
            ])
        };
        let range = |first, last, owner| {
            let replica = node(bulk("10.0.0.9"), 9);
            Value::Array(vec![Value::Int(first), Value::Int(last), owner, replica])
        };
        let answer = Value::Array(vec![
            range(0, 8191, node(bulk("10.0.0.1"), 6379)),
            range(8192, 16_383, node(Value::Nil, 6380)),
        ]);
        let ranges = parse_slots(&answer).unwrap();
        assert_eq!(
            ranges[0],
            Range {
                first: 0,
                last: 8191,
                owner: ("10.0.0.1".to_owned(), 6379),
                ids: vec!["id".to_owned(); 2],
            }
        );
        assert_eq!(
            ranges[1],
            Range {
                first: 8192,
                last: 16_383,
                owner: (String::new(), 6380),
                ids: vec!["id".to_owned(); 2],
            }
        );
        assert_eq!(
            parse_slots(&Value::Array(vec![range(0, 16_384, node(Value::Nil, 1))])),
            None
        );
        assert_eq!(parse_slots(&Value::Okay), None);
    }

    #[test]
    fn parses_redirection_addresses() {
        let read = |text| parse_address(text).map(|(host, port)| format!("{host}|{port}"));
        assert_eq!(read("127.0.0.1:6380").as_deref(), Some("127.0.0.1|6380"));
        assert_eq!(read(":6380").as_deref(), Some("|6380"));
        assert_eq!(read("?:6380").as_deref(), Some("?|6380"));
        assert_eq!(
            read("2001:db8::1:6380").as_deref(),
            Some("2001:db8::1|6380")
        );
        assert_eq!(
            read("[2001:db8::1]:6380").as_deref(),
            Some("2001:db8::1|6380")
        );
        assert_eq!(read("nonsense"), None);
    }

    #[test]
    fn node_without_a_host_name_uses_its_ip_address() {
        let bulk = |text: &str| Value::BulkString(text.as_bytes().to_vec());
        for (host, more, found) in [
            (
                bulk("?"),
                Value::Map(vec![(bulk("ip"), bulk("10.0.0.1"))]),
                "10.0.0.1",
            ),
            (
                bulk("?"),
                Value::Array(vec![bulk("ip"), bulk("10.0.0.1")]),
                "10.0.0.1",
            ),
            (bulk("?"), Value::Array(vec![]), ""),
            (
                Value::SimpleString("redis".to_owned()),
                Value::Array(vec![]),
                "redis",
            ),
        ] {
            let owner = Value::Array(vec![host, Value::Int(6379), bulk("id"), more]);
            let range = parse_range(&Value::Array(vec![Value::Int(0), Value::Int(1), owner]));
            assert_eq!(range.unwrap().owner, (found.to_owned(), 6379));
        }
    }
}
