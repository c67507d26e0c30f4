//! The other lock crates with a retry delay that suits a lock which is held for 1 ms. By default,
//! rslock sleeps for a random time below 200 ms, and the other two for 100 ms.

use std::time::Duration;

use crate::contenders::{AsyncRedisLock, Contender, Key, Outcome, Place, Rlock, Rslock};

/// A contender that polls for a held lock.
pub(crate) trait Polling: Contender {
    /// The labels for delays of 5 ms and 1 ms.
    const TUNED_NAMES: [&'static str; 2];

    fn set_retry_delay(&mut self, delay: Duration);
}

impl Polling for Rslock {
    const TUNED_NAMES: [&'static str; 2] = ["rslock 0.10, 5 ms", "rslock 0.10, 1 ms"];

    fn set_retry_delay(&mut self, delay: Duration) {
        // After this many attempts, `acquire` would start again without a pause.
        self.0.set_retry(u32::MAX, delay);
    }
}

impl Polling for Rlock {
    const TUNED_NAMES: [&'static str; 2] = ["rlock 0.2, 5 ms", "rlock 0.2, 1 ms"];

    fn set_retry_delay(&mut self, delay: Duration) {
        let options = rlock::AcquireOptions::builder().retry_interval(delay);
        self.1 = options.build().expect("the delay is not zero");
    }
}

impl Polling for AsyncRedisLock {
    const TUNED_NAMES: [&'static str; 2] =
        ["async-redis-lock 0.4, 5 ms", "async-redis-lock 0.4, 1 ms"];

    fn set_retry_delay(&mut self, delay: Duration) {
        self.1.retry = delay;
    }
}

/// A contender with a retry delay of `MS` milliseconds.
#[derive(Clone)]
pub(crate) struct Tuned<C, const MS: u64>(C);

impl<C: Polling, const MS: u64> Contender for Tuned<C, MS> {
    const NAME: &'static str = match MS {
        5 => C::TUNED_NAMES[0],
        1 => C::TUNED_NAMES[1],
        _ => panic!("this delay has no label"),
    };

    async fn connect(at: &Place) -> Outcome<Self> {
        let mut contender = C::connect(at).await?;
        contender.set_retry_delay(Duration::from_millis(MS));
        Ok(Self(contender))
    }

    fn cycle(&mut self, key: &Key) -> impl Future<Output = Outcome<()>> + Send {
        self.0.cycle(key)
    }

    fn hold<T: Send, B>(&mut self, key: &Key, body: B) -> impl Future<Output = Outcome<T>> + Send
    where
        B: Future<Output = T> + Send,
    {
        self.0.hold(key, body)
    }
}
