//! The advice for an idempotency key that allows another card after a decline.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use futures_util::future::join_all;
use lock_runtime::{LockManager, redis_lock};
use tokio::time::sleep;

const DECLINED_CARD: &str = "declined";
/// Longer than the ttl, so that the next request runs beside a stale holder.
const STALL: Duration = Duration::from_secs(100);
const RETRY_DELAY: Duration = Duration::from_secs(40);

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
    /// The key is in use, or belongs to other parameters.
    KeyRejected,
    Lost,
}

#[derive(Clone, Copy)]
struct Payment {
    key: u32,
    card: &'static str,
}

/// Replays the first reply for each idempotency key, even if it is a decline.
#[derive(Default)]
struct Gateway {
    /// The card of each key, and its reply once the charge has finished.
    requests: RefCell<HashMap<u32, (&'static str, Option<Reply>)>>,
    charges: Cell<u32>,
}

impl Gateway {
    async fn charge(&self, Payment { key, card }: Payment, fault: Fault) -> Reply {
        let stall_if = async |stage| {
            if fault == stage {
                sleep(STALL).await;
            }
        };
        stall_if(Fault::LateRequest).await;
        let earlier = self.requests.borrow().get(&key).copied();
        let reply = match earlier {
            Some((first_card, Some(reply))) if first_card == card => reply,
            Some(_) => Reply::KeyRejected,
            None => {
                self.requests.borrow_mut().insert(key, (card, None));
                stall_if(Fault::SlowCharge).await;
                let reply = if card == DECLINED_CARD {
                    Reply::Declined
                } else {
                    self.charges.set(self.charges.get() + 1);
                    Reply::Charged
                };
                self.requests.borrow_mut().insert(key, (card, Some(reply)));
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
    gateway: Gateway,
}

/// The README's handler with the three steps of "Idempotency".
#[redis_lock(key = "order:7", ttl = "30s")]
async fn pay(shop: &Shop, card: &'static str, fault: Fault) -> Result<()> {
    if shop.is_paid.get() {
        return Ok(());
    }
    let key = shop.last_key.replace(shop.last_key.get() + 1);
    let payment = shop.payment.get().unwrap_or(Payment { key, card });
    shop.payment.set(Some(payment));

    let reply = shop.gateway.charge(payment, fault).await;
    if reply == Reply::Declined {
        let stored = shop.payment.get();
        shop.payment.set(stored.filter(|it| it.key != payment.key));
        bail!("the card was declined");
    }
    ensure!(reply == Reply::Charged, "the charge may have succeeded");
    shop.is_paid.set(true);
    Ok(())
}

/// The first four requests get every combination of faults. Each later one uses another card.
#[tokio::test(start_paused = true)]
async fn order_is_paid_once_with_another_card() {
    use Fault::{LateReply, LateRequest, LostReply, None, SlowCharge};

    const FAULTS: [Fault; 5] = [None, LostReply, LateRequest, SlowCharge, LateReply];
    let cards = [DECLINED_CARD, "a", "b", "c", "d", "e", "f", "g"];
    let locks = LockManager::in_memory();
    for number in 0..FAULTS.len().pow(4) {
        let faults = [0, 1, 2, 3].map(|at| FAULTS[number / FAULTS.len().pow(at) % FAULTS.len()]);
        let shop = Shop::default();
        let request = async |(card, at): (_, u32)| {
            sleep(RETRY_DELAY * at).await;
            let fault = faults.get(at as usize).copied().unwrap_or(None);
            pay(&shop, card, fault).await
        };
        let requests = cards.into_iter().zip(0..).map(request);
        locks.scope(join_all(requests)).await;
        let outcome = (shop.is_paid.get(), shop.gateway.charges.get());
        assert_eq!(outcome, (true, 1), "{faults:?}");
    }
}
