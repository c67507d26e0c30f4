//! The conformance suite: locks behave the same on every backend and topology.

mod leases;

use std::future::ready;

use tests::PATIENCE;
use tests::cluster::ClusterSet;
use tests::conformance::{Managers, assert_conformance};
use tests::managers::{patient, patient_config};
use tests::quorum::QuorumSet;
use tests::sentinels::SentinelSet;
use tests::server::RedisServer;

fn in_memory() -> impl Future<Output = Managers> {
    let one = patient().build_in_memory();
    ready(Managers {
        other: one.clone(),
        one,
        servers: Box::new(()),
    })
}

async fn on_one_server() -> Managers {
    let server = RedisServer::start().await;
    Managers::connect(&server.url(), server).await
}

async fn behind_sentinels() -> Managers {
    let set = SentinelSet::start().await;
    set.tolerate_stalls().await;
    Managers::connect(&set.url(), set).await
}

async fn with_replicas() -> Managers {
    let set = SentinelSet::start().await;
    set.tolerate_stalls().await;
    let within = || patient().replicas(1).replicas_within(PATIENCE / 4);
    let one = within().connect(&set.url()).await.unwrap();
    Managers {
        one,
        other: within().connect(&set.url()).await.unwrap(),
        servers: Box::new(set),
    }
}

async fn in_a_cluster() -> Managers {
    let set = ClusterSet::start_small().await;
    Managers::connect(&set.url(), set).await
}

async fn on_a_quorum() -> Managers {
    let set = QuorumSet::start(3).await;
    Managers::connect(&set.url(), set).await
}

async fn on_a_user_supplied_connection() -> Managers {
    let server = RedisServer::start().await;
    let on = async || patient().build_on(server.connection().await);
    Managers {
        one: on().await,
        other: on().await,
        servers: Box::new(server),
    }
}

async fn on_a_pool() -> Managers {
    let server = RedisServer::start().await;
    let on = || {
        let pool =
            deadpool_redis::Manager::new_with_config(server.url(), patient_config()).unwrap();
        let pool = deadpool_redis::Pool::builder(pool)
            .max_size(4)
            .build()
            .unwrap();
        patient().build_on_pool(move || {
            let pool = pool.clone();
            async move { pool.get().await }
        })
    };
    Managers {
        one: on(),
        other: on(),
        servers: Box::new(server),
    }
}

macro_rules! suite {
    ($($backend:ident)*) => { $(
        mod $backend {
            use super::*;

            /// Runs the whole suite on this backend (guarantee 1, guarantee 3, guarantee 4,
            /// guarantee 10).
            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn backend_passes_the_conformance_suite() {
                assert_conformance(&$backend().await).await;
            }
        }
    )* };
}

suite! {
    in_memory on_one_server behind_sentinels with_replicas in_a_cluster on_a_quorum on_a_user_supplied_connection on_a_pool
}
