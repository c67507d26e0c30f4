//! Deployments other than one Redis server: Cluster, Sentinel, replicas, a quorum, proxies and
//! compatible servers.

mod cluster;
mod cluster_faults;
mod confirmation;
mod delayed_request;
mod distant_proxy;
mod envoy_database;
mod failover;
mod foreign_cluster;
mod idle_connections;
pub(crate) mod known_proxies;
mod kvrocks;
mod managed;
pub(crate) mod proxies;
mod quorum;
mod removal;
pub(crate) mod replicas;
mod sentinel;
mod sentinel_reset;
mod shard_probes;
mod sharding_proxy;
