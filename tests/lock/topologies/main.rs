//! Deployments other than one Redis server: Cluster, Sentinel, replicas, a quorum, proxies and
//! managed services.

mod cluster;
mod cluster_faults;
mod confirmation;
mod delayed_request;
mod distant_proxy;
mod envoy_database;
mod failover;
mod foreign_cluster;
mod idle_connections;
mod known_proxies;
mod managed;
mod proxies;
mod quorum;
mod removal;
mod replicas;
mod sentinel;
mod sentinel_reset;
mod shard_probes;
mod sharding_proxy;
