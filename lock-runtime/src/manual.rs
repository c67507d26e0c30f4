//! The user's manual. Start with the [guide](crate::manual::guide). The crate's
//! [front page](crate#the-manual) lists the other pages by kind.
//!
//! These modules contain only documentation and cannot be imported.

/// Expands to the text of `docs/NAME.md`. It links to the items of Cargo features only if they exist,
/// as they do on docs.rs.
macro_rules! page {
    ($name:literal) => {
        cfg_select! {
            all(feature = "actix", feature = "axum", feature = "metrics", feature = "tls-native", feature = "tonic") =>
                lock_macros::__manual_page!($name all_features),
            _ => lock_macros::__manual_page!($name),
        }
    };
}
pub(crate) use page;

macro_rules! pages {
    ($($module:ident = $name:literal,)*) => {
        $(#[doc = page!($name)] pub mod $module {})*
    };
}

pages! {
    cli = "cli",
    consumers = "consumers",
    deployment = "deployment",
    errors = "errors",
    frameworks = "frameworks",
    guarantees = "guarantees",
    guide = "guide",
    leases = "leases",
    migrating = "migrating",
    operating = "operating",
    orders = "orders",
    proxies = "proxies",
    recipes = "recipes",
    redis_acl = "redis-acl",
    testing = "testing",
    tls = "tls",
    topologies = "topologies",
    web_services = "web-services",
}

/// Prometheus alert rules: the package's file `monitoring/prometheus-rules.yml`.
///
#[doc = concat!("```yaml\n", include_str!("../monitoring/prometheus-rules.yml"), "```")]
pub mod prometheus_rules {}

/// A Grafana dashboard: the package's file `monitoring/grafana-dashboard.json`.
///
#[doc = concat!("```json\n", include_str!("../monitoring/grafana-dashboard.json"), "```")]
pub mod grafana_dashboard {}
