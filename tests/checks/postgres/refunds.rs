//! The refund recipe, with a gateway that can lose or delay a reply.

use std::collections::BTreeMap;
use std::sync::Mutex;

use sqlx::{query, query_scalar, raw_sql};
use tokio::sync::watch;

use crate::assert_fails;
use crate::bank::{Bank, Call, eventually, outcome};

include!(concat!(env!("CARGO_MANIFEST_DIR"), "/refund.rs"));

/// The gateway of each payment. Each test has its own payment.
static GATEWAYS: Mutex<BTreeMap<i64, watch::Sender<Gateway>>> = Mutex::new(BTreeMap::new());

#[derive(Default)]
struct Gateway {
    /// The amount that was paid out for each idempotency key.
    refunds: BTreeMap<String, i64>,
    requests: u32,
    is_stalled: bool,
    /// Loses the reply to each request whose number is a multiple of this.
    loses_every: u32,
}

async fn send_refund(payment: i64, request: &str, cents: i64) -> anyhow::Result<()> {
    let gateway = GATEWAYS.lock().unwrap()[&payment].clone();
    let mut is_lost = false;
    gateway.send_modify(|it| {
        it.refunds.entry(request.to_owned()).or_insert(cents);
        it.requests += 1;
        is_lost = it.requests.is_multiple_of(it.loses_every);
    });
    gateway.subscribe().wait_for(|it| !it.is_stalled).await?;
    anyhow::ensure!(!is_lost, "the reply was lost");
    Ok(())
}

/// A payment of 100 cents.
struct Payment {
    id: i64,
    bank: Bank,
    gateway: watch::Sender<Gateway>,
}

impl Payment {
    async fn new(id: i64) -> Self {
        let bank = Bank::open().await;
        let schema = include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/refund.sql"));
        raw_sql(schema).execute(&bank.pool).await.unwrap();
        let row = query("INSERT INTO payments VALUES ($1, 100)").bind(id);
        row.execute(&bank.pool).await.unwrap();
        let gateway = watch::Sender::default();
        GATEWAYS.lock().unwrap().insert(id, gateway.clone());
        Self { id, bank, gateway }
    }

    fn start(&self, request: &str, cents: i64) -> Call {
        let call = refund(self.bank.pool.clone(), self.id, request.to_owned(), cents);
        self.bank.spawn(async move { call.await.map(|()| cents) })
    }

    /// Starts a refund of 60, and waits until the gateway has paid it and withholds the reply.
    async fn stall(&self) -> Call {
        self.gateway.send_modify(|it| it.is_stalled = true);
        let call = self.start("a", 60);
        eventually(async || self.requests() == 1).await;
        call
    }

    fn resume(&self) {
        self.gateway.send_modify(|it| it.is_stalled = false);
    }

    fn requests(&self) -> u32 {
        self.gateway.borrow().requests
    }

    /// Asserts that the gateway has paid this amount, and that the database agrees.
    async fn assert_refunded(&self, cents: i64) {
        assert_eq!(self.gateway.borrow().refunds.values().sum::<i64>(), cents);
        let sql = "SELECT refundable FROM payments
                   WHERE NOT EXISTS (SELECT FROM refunds WHERE NOT is_sent)";
        let left = query_scalar(sql).fetch_optional(&self.bank.pool).await;
        assert_eq!(left.unwrap(), Some(100 - cents));
    }
}

#[tokio::test]
async fn lost_reply_counts_against_the_limit_and_the_next_holder_completes_it() {
    let payment = Payment::new(1).await;
    payment.gateway.send_modify(|it| it.loses_every = 1);
    assert_fails(outcome(payment.start("a", 60)).await, "reply was lost");
    payment.gateway.send_modify(|it| it.loses_every = 0);
    assert_fails(outcome(payment.start("b", 60)).await, "check constraint");
    payment.assert_refunded(60).await;
    assert_eq!(outcome(payment.start("a", 60)).await, Ok(60));
    assert_fails(outcome(payment.start("c", -1)).await, "check constraint");
    assert_eq!(payment.requests(), 2);
    payment.assert_refunded(60).await;
}

#[tokio::test]
async fn refund_in_flight_is_not_resent_even_after_its_caller_has_left() {
    let payment = Payment::new(2).await;
    payment.stall().await.abort();
    let second = payment.start("b", 40);
    let is_waiting = || !payment.bank.locks.snapshot().waiting.is_empty();
    eventually(async || is_waiting() || payment.requests() > 1).await;
    payment.resume();
    assert_eq!(outcome(second).await, Ok(40));
    assert_eq!(payment.requests(), 2);
    payment.assert_refunded(100).await;
}

/// The next holder sees what it would see after a kill, and the first one also continues later.
#[tokio::test]
async fn limit_holds_after_the_lock_is_lost() {
    let payment = Payment::new(3).await;
    let (first, locks) = (payment.stall().await, &payment.bank.locks);
    let held = locks.inspect("payment:3").await.unwrap().unwrap();
    let removed = locks.remove(&held.key, held.holders[0].token());
    assert!(removed.await.unwrap());
    let second = payment.start("b", 60);
    eventually(async || payment.requests() == 2).await;
    payment.resume();
    assert_eq!(outcome(first).await, Ok(60));
    assert_fails(outcome(second).await, "check constraint");
    payment.assert_refunded(60).await;
}

#[tokio::test]
async fn concurrent_refunds_with_lost_replies_stop_at_the_limit() {
    let payment = Payment::new(4).await;
    payment.gateway.send_modify(|it| it.loses_every = 3);
    let mut open = Vec::from_iter((0..64).map(|request| request.to_string()));
    let mut accepted = 0;
    eventually(async || {
        let calls = Vec::from_iter(open.drain(..).map(|it| (payment.start(&it, 7), it)));
        for (call, request) in calls {
            match outcome(call).await {
                Ok(cents) => accepted += cents,
                Err(error) if error.contains("check constraint") => {}
                Err(_) => open.push(request),
            }
        }
        open.is_empty()
    })
    .await;
    assert_eq!(accepted, 98);
    payment.assert_refunded(98).await;
}
