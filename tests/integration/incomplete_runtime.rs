//! A runtime without timers or I/O causes an error instead of a panic (guarantee 8).

use std::time::Duration;

use lock_runtime::{LockError, LockManager, OnDrop, StoreErrorKind};
use tests::PATIENCE;
use tests::managers::patient;
use tests::server::RedisServer;
use tokio::runtime::Builder;

const TTL: Duration = Duration::from_mins(1);

#[test]
fn error_names_the_missing_runtime_driver() {
    let complete = Builder::new_current_thread().enable_all().build().unwrap();
    let server = complete.block_on(RedisServer::start());
    let locks = complete.block_on(patient().connect(&server.url())).unwrap();
    for (mut builder, missing) in [
        (Builder::new_current_thread(), "enable_time()"),
        (Builder::new_multi_thread(), "enable_time()"),
        (
            {
                let mut builder = Builder::new_current_thread();
                builder.enable_io();
                builder
            },
            "enable_time()",
        ),
        (
            {
                let mut builder = Builder::new_current_thread();
                builder.enable_time();
                builder
            },
            "enable_io()",
        ),
    ] {
        let runtime = builder.build().unwrap();
        let assert_no_runtime = |error: LockError| {
            let Some(cause) = error.store_error() else {
                panic!("{error}")
            };
            assert_eq!(cause.kind(), StoreErrorKind::NoRuntime, "{error}");
            assert!(error.to_string().contains(missing), "{error}");
        };
        assert_no_runtime(
            runtime
                .block_on(LockManager::connect(&server.url()))
                .unwrap_err(),
        );
        assert_no_runtime(
            runtime
                .block_on(locks.lock("order:1", TTL).acquire(OnDrop::Release))
                .unwrap_err(),
        );
        assert_no_runtime(
            runtime
                .block_on(
                    locks
                        .lock("order:1", TTL)
                        .wait(TTL)
                        .acquire(OnDrop::Release),
                )
                .unwrap_err(),
        );
    }
    complete.block_on(locks.shutdown(PATIENCE)).unwrap();
}
