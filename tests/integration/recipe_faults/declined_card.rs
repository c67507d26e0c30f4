//! The advice for an idempotency key that allows another card after a declined or invalid one, and
//! for a retry after the gateway has forgotten the key.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use futures_util::future::join_all;
use lock_runtime::{LockManager, redis_lock};
use tokio::time::{Instant, sleep};

const DECLINED_CARD: &str = "declined";
const INVALID_CARD: &str = "invalid";
/// Longer than the ttl, so that the next request runs beside a stale holder.
const STALL: Duration = Duration::from_secs(100);
const RETRY_DELAY: Duration = Duration::from_secs(40);
const KEY_LIFETIME: Duration = Duration::from_hours(24);

/// What happens to one request to the gateway.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    None,
    LostReply,
    LateRequest,
    SlowCharge,
    LateReply,
}

#[derive(Clone, Copy, PartialEq)]
enum Reply {
    Charged,
    Declined,
    InvalidCard,
    /// The key is in use, or belongs to other parameters.
    KeyRejected,
    Lost,
}

#[derive(Clone, Copy)]
struct Payment {
    key: u32,
    card: &'static str,
}

/// The first request with an idempotency key.
#[derive(Clone, Copy)]
struct Request {
    card: &'static str,
    received_at: Instant,
    /// `None` until the charge has finished.
    reply: Option<Reply>,
}

/// Follows [Stripe's rules](https://docs.stripe.com/api/idempotent_requests): replays the first
/// reply for each idempotency key for a day, even a decline, but does not store an invalid request.
#[derive(Default)]
struct Gateway {
    requests: RefCell<HashMap<u32, Request>>,
    charges: Cell<u32>,
}

impl Gateway {
    fn is_order_paid(&self) -> bool {
        self.charges.get() > 0
    }

    async fn charge(&self, Payment { key, card }: Payment, fault: Fault) -> Reply {
        let stall_if = async |stage| {
            if fault == stage {
                sleep(STALL).await;
            }
        };
        stall_if(Fault::LateRequest).await;
        let earlier = self.requests.borrow().get(&key).copied();
        let reply = match earlier.filter(|it| it.received_at.elapsed() < KEY_LIFETIME) {
            Some(first) if first.card == card => first.reply.unwrap_or(Reply::KeyRejected),
            Some(_) => Reply::KeyRejected,
            None if card == INVALID_CARD => Reply::InvalidCard,
            None => {
                let mut request = Request {
                    card,
                    received_at: Instant::now(),
                    reply: None,
                };
                self.requests.borrow_mut().insert(key, request);
                stall_if(Fault::SlowCharge).await;
                let reply = if card == DECLINED_CARD {
                    Reply::Declined
                } else {
                    self.charges.set(self.charges.get() + 1);
                    Reply::Charged
                };
                request.reply = Some(reply);
                self.requests.borrow_mut().insert(key, request);
                reply
            }
        };
        stall_if(Fault::LateReply).await;
        if fault == Fault::LostReply {
            Reply::Lost
        } else {
            reply
        }
    }
}

/// One order's row in the database, and the gateway.
#[derive(Default)]
struct Shop {
    is_paid: Cell<bool>,
    payment: Cell<Option<Payment>>,
    /// Stands for the random keys.
    last_key: Cell<u32>,
    /// Whether a retry can come after the gateway has forgotten its key.
    expects_late_retries: bool,
    gateway: Gateway,
}

/// The README's handler with the advice of "Idempotency".
#[redis_lock(key = "order:7", ttl = "30s")]
async fn pay(shop: &Shop, card: &'static str, fault: Fault) -> Result<()> {
    if shop.is_paid.get() {
        return Ok(());
    }
    if shop.expects_late_retries && shop.gateway.is_order_paid() {
        shop.is_paid.set(true);
        return Ok(());
    }
    let key = shop.last_key.replace(shop.last_key.get() + 1);
    let payment = shop.payment.get().unwrap_or(Payment { key, card });
    shop.payment.set(Some(payment));

    let reply = shop.gateway.charge(payment, fault).await;
    if matches!(reply, Reply::Declined | Reply::InvalidCard) {
        let stored = shop.payment.get();
        shop.payment.set(stored.filter(|it| it.key != payment.key));
        bail!("the card was declined or is invalid");
    }
    ensure!(reply == Reply::Charged, "the charge may have succeeded");
    shop.is_paid.set(true);
    Ok(())
}

/// Sends eight requests, each with another card. The first four get every combination of faults.
/// The requests from index `first_late` on come after the gateway has forgotten the earlier keys.
async fn assert_order_is_paid_once(first_card: &'static str, first_late: Option<u32>) {
    use Fault::{LateReply, LateRequest, LostReply, None, SlowCharge};

    const FAULTS: [Fault; 5] = [None, LostReply, LateRequest, SlowCharge, LateReply];
    let cards = [first_card, "a", "b", "c", "d", "e", "f", "g"];
    let locks = LockManager::in_memory();
    for number in 0..FAULTS.len().pow(4) {
        let faults = [0, 1, 2, 3].map(|at| FAULTS[number / FAULTS.len().pow(at) % FAULTS.len()]);
        let shop = Shop {
            expects_late_retries: first_late.is_some(),
            ..Shop::default()
        };
        let request = async |(card, at): (_, u32)| {
            sleep(RETRY_DELAY * at).await;
            if first_late.is_some_and(|first| at >= first) {
                sleep(KEY_LIFETIME + STALL).await;
            }
            let fault = faults.get(at as usize).copied().unwrap_or(None);
            pay(&shop, card, fault).await
        };
        let requests = cards.into_iter().zip(0..).map(request);
        locks.scope(join_all(requests)).await;
        let outcome = (shop.is_paid.get(), shop.gateway.charges.get());
        assert_eq!(
            outcome,
            (true, 1),
            "{first_card}, {first_late:?}, {faults:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn order_is_paid_once_after_a_declined_card() {
    assert_order_is_paid_once(DECLINED_CARD, None).await;
}

#[tokio::test(start_paused = true)]
async fn order_is_paid_once_after_an_invalid_card() {
    assert_order_is_paid_once(INVALID_CARD, None).await;
}

#[tokio::test(start_paused = true)]
async fn order_is_paid_once_after_the_gateway_forgets_the_key() {
    for (first_card, first_late) in [("valid", 1), (DECLINED_CARD, 2), (INVALID_CARD, 4)] {
        assert_order_is_paid_once(first_card, Some(first_late)).await;
    }
}
