//! The map of a cluster: which node owns which slot.

use std::collections::HashMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use redis::Value;

use super::super::direct::Connections;
use super::super::slot::{Place, SLOTS};

/// A node as the cluster names it: host, empty for the node that was asked, and port.
pub(super) type Announced = (String, u16);

/// The host of a node without a host name, in a cluster that prefers those.
pub(super) const NO_NAME: &str = "?";

/// Slots from the first to the last, and their owner.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Range {
    pub(super) first: u16,
    pub(super) last: u16,
    pub(super) owner: Announced,
}

/// Which node owns which slot, as far as is known, and the connections to each.
pub(super) struct Map {
    /// By name: host and port.
    nodes: HashMap<String, Arc<Connections>>,
    owners: Vec<Option<Arc<Connections>>>,
}

impl Map {
    pub(super) fn new() -> Self {
        Self { nodes: HashMap::new(), owners: vec![None; usize::from(SLOTS)] }
    }

    /// Whether any owner is known.
    pub(super) fn is_known(&self) -> bool {
        self.owners.iter().any(Option::is_some)
    }

    pub(super) fn owner(&self, slot: u16) -> Option<&Arc<Connections>> {
        self.owners.get(usize::from(slot))?.as_ref()
    }

    /// The connections to a node, as `make` makes them if it is new.
    pub(super) fn node(&mut self, name: String, make: impl FnOnce() -> Connections) -> Arc<Connections> {
        Arc::clone(self.nodes.entry(name).or_insert_with(|| Arc::new(make())))
    }

    pub(super) fn nodes(&self) -> impl Iterator<Item = &Arc<Connections>> {
        self.nodes.values()
    }

    /// Sets the owner of one slot.
    pub(super) fn set_owner(&mut self, place: Place, owner: &Arc<Connections>) {
        let Some(entry) = self.owners.get_mut(usize::from(place.0)) else { return };
        if let Some(before) = entry.replace(Arc::clone(owner))
            && !Arc::ptr_eq(&before, owner)
        {
            before.releases().leave([place]);
        }
    }

    /// Sets the owners of all slots. Forgets those of all others, and the nodes that own nothing.
    pub(super) fn set_owners(&mut self, owned: Vec<(RangeInclusive<u16>, Arc<Connections>)>) {
        let before = std::mem::replace(&mut self.owners, vec![None; usize::from(SLOTS)]);
        for (slots, owner) in owned {
            for slot in slots {
                if let Some(entry) = self.owners.get_mut(usize::from(slot)) {
                    *entry = Some(Arc::clone(&owner));
                }
            }
        }
        let mut left: HashMap<*const Connections, (Arc<Connections>, Vec<Place>)> = HashMap::new();
        for (slot, (before, now)) in (0..).zip(before.into_iter().zip(&self.owners)) {
            if let Some(before) = before
                && now.as_ref().is_none_or(|now| !Arc::ptr_eq(now, &before))
            {
                left.entry(Arc::as_ptr(&before)).or_insert_with(|| (before, Vec::new())).1.push(Place(slot));
            }
        }
        for (owner, places) in left.into_values() {
            owner.releases().leave(places);
        }
        self.forget_idle_nodes();
    }

    /// Forgets the nodes that own nothing.
    fn forget_idle_nodes(&mut self) {
        let owners = &self.owners;
        let mut last: Option<&Arc<Connections>> = None;
        let mut busy: Vec<*const Connections> = Vec::new();
        for owner in owners.iter().flatten() {
            // Neighbours mostly have the same owner.
            if last.is_none_or(|last| !Arc::ptr_eq(last, owner)) && !busy.contains(&Arc::as_ptr(owner)) {
                busy.push(Arc::as_ptr(owner));
            }
            last = Some(owner);
        }
        self.nodes.retain(|_, node| busy.contains(&Arc::as_ptr(node)));
    }
}

/// Reads the answer to `CLUSTER SLOTS`: for each range the first and last slot, its owner and its replicas. `None` if it
/// is something else.
pub(super) fn parse_slots(answer: &Value) -> Option<Vec<Range>> {
    let Value::Array(entries) = answer else { return None };
    entries.iter().map(parse_range).collect()
}

fn parse_range(entry: &Value) -> Option<Range> {
    let Value::Array(entry) = entry else { return None };
    let [Value::Int(first), Value::Int(last), Value::Array(owner), ..] = &entry[..] else { return None };
    let [host, Value::Int(port), more @ ..] = &owner[..] else { return None };
    let host = match host {
        // It has no host name, and the cluster prefers those. Its address stands behind its id.
        Value::BulkString(host) if host == NO_NAME.as_bytes() => {
            more.get(1).and_then(address_in).unwrap_or_default()
        }
        Value::BulkString(host) => String::from_utf8(host.clone()).ok()?,
        Value::SimpleString(host) => host.clone(),
        // It does not know its own address.
        Value::Nil => String::new(),
        _ => return None,
    };
    let slot = |number: &i64| u16::try_from(*number).ok().filter(|slot| *slot < SLOTS);
    Some(Range { first: slot(first)?, last: slot(last)?, owner: (host, u16::try_from(*port).ok()?) })
}

/// The address in what a node says of another one besides its preferred name.
fn address_in(more: &Value) -> Option<String> {
    redis::from_redis_value_ref::<HashMap<String, String>>(more).ok()?.remove("ip")
}

/// Reads the address in a `MOVED` or `ASK` reply: `host:port`, `:port`, or an IPv6 host without brackets. `None` if the
/// reply says something else.
pub(super) fn parse_address(text: &str) -> Option<Announced> {
    let (host, port) = text.rsplit_once(':')?;
    let host = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
    Some((host.to_owned(), port.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_answer_of_a_node_is_read() {
        let bulk = |text: &str| Value::BulkString(text.as_bytes().to_vec());
        let node = |host, port| Value::Array(vec![host, Value::Int(port), bulk("id"), Value::Array(vec![])]);
        let range = |first, last, owner| {
            let replica = node(bulk("10.0.0.9"), 9);
            Value::Array(vec![Value::Int(first), Value::Int(last), owner, replica])
        };
        let answer = Value::Array(vec![
            range(0, 8191, node(bulk("10.0.0.1"), 6379)),
            range(8192, 16_383, node(Value::Nil, 6380)),
        ]);
        let ranges = parse_slots(&answer).unwrap();
        assert_eq!(ranges[0], Range { first: 0, last: 8191, owner: ("10.0.0.1".to_owned(), 6379) });
        assert_eq!(ranges[1], Range { first: 8192, last: 16_383, owner: (String::new(), 6380) });
        assert_eq!(parse_slots(&Value::Array(vec![range(0, 16_384, node(Value::Nil, 1))])), None);
        assert_eq!(parse_slots(&Value::Okay), None);
    }

    #[test]
    fn addresses_of_redirections_are_read() {
        let read = |text| parse_address(text).map(|(host, port)| format!("{host}|{port}"));
        assert_eq!(read("127.0.0.1:6380").as_deref(), Some("127.0.0.1|6380"));
        assert_eq!(read(":6380").as_deref(), Some("|6380"));
        assert_eq!(read("?:6380").as_deref(), Some("?|6380"));
        assert_eq!(read("2001:db8::1:6380").as_deref(), Some("2001:db8::1|6380"));
        assert_eq!(read("[2001:db8::1]:6380").as_deref(), Some("2001:db8::1|6380"));
        assert_eq!(read("nonsense"), None);
    }

    /// Promise 11: a node is found by its name, and by its address if it has none.
    #[test]
    fn a_node_without_a_name_has_an_address() {
        let bulk = |text: &str| Value::BulkString(text.as_bytes().to_vec());
        for (host, more, found) in [
            (bulk("?"), Value::Map(vec![(bulk("ip"), bulk("10.0.0.1"))]), "10.0.0.1"),
            (bulk("?"), Value::Array(vec![bulk("ip"), bulk("10.0.0.1")]), "10.0.0.1"),
            (bulk("?"), Value::Array(vec![]), ""),
            (Value::SimpleString("redis".to_owned()), Value::Array(vec![]), "redis"),
        ] {
            let owner = Value::Array(vec![host, Value::Int(6379), bulk("id"), more]);
            let range = parse_range(&Value::Array(vec![Value::Int(0), Value::Int(1), owner]));
            assert_eq!(range.unwrap().owner, (found.to_owned(), 6379));
        }
    }
}
