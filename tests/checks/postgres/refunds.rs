//! The refund recipe, with a gateway that can lose or delay a reply, refuse, and forget its keys.
//!
//! The tables come from the manual, and `refund` follows its steps.

use std::collections::BTreeMap;

use lock_runtime::redis_lock;
use sqlx::{PgPool, query, query_as, query_scalar, raw_sql};
use tokio::sync::watch;

use crate::assert_fails;
use crate::bank::{Bank, Call, eventually, outcome};

/// Returns the status of the response. `request` stands for the parsed UUID.
#[redis_lock(key = "refund:<payment.id>:<request>", ttl = "30s", wait = "5s",
             max_hold = "2m", on_cancel = finish)]
async fn refund(payment: Payment, request: u64, cents: i64) -> anyhow::Result<i64> {
    let (pool, id, uuid) = (&payment.pool, payment.id, format!("{request:032x}"));
    match record(pool, id, &uuid, cents).await {
        Err(sqlx::Error::Database(error)) if error.is_check_violation() => return Ok(422),
        result => result?,
    }
    let read = "SELECT cents, state, key, now() - since > '1 hour' FROM refunds
                WHERE payment = $1 AND request = $2::uuid";
    let read = query_as(read).bind(id).bind(&uuid);
    let (recorded, mut state, key, is_old): (i64, String, String, bool) =
        read.fetch_one(pool).await?;
    if recorded != cents {
        return Ok(422);
    }
    if state == "refunding" && !is_old {
        state = send(&payment.gateway, key, cents).await?.to_owned();
        let mut tx = pool.begin().await?;
        let store = "UPDATE refunds SET state = $3
                     WHERE payment = $1 AND request = $2::uuid AND state = 'refunding'";
        let store = query(store).bind(id).bind(&uuid).bind(&state);
        if store.execute(&mut *tx).await?.rows_affected() == 1 && state == "refused" {
            let restore = query("UPDATE payments SET refundable = refundable + $2 WHERE id = $1");
            restore.bind(id).bind(cents).execute(&mut *tx).await?;
        }
        tx.commit().await?;
    }
    Ok(if state == "refunded" { 200 } else { 422 })
}

async fn record(pool: &PgPool, id: i64, uuid: &str, cents: i64) -> sqlx::Result<()> {
    let mut tx = pool.begin().await?;
    let insert = query("INSERT INTO refunds VALUES ($1, $2::uuid, $3) ON CONFLICT DO NOTHING");
    let insert = insert.bind(id).bind(uuid).bind(cents);
    if insert.execute(&mut *tx).await?.rows_affected() == 1 {
        let subtract = query("UPDATE payments SET refundable = refundable - $2 WHERE id = $1");
        subtract.bind(id).bind(cents).execute(&mut *tx).await?;
    }
    tx.commit().await
}

#[derive(Default)]
struct Gateway {
    /// The outcome for each idempotency key.
    keys: BTreeMap<String, &'static str>,
    paid_out: i64,
    requests: u32,
    refuses: bool,
    is_stalled: bool,
    /// Loses the reply to each request whose number is a multiple of this.
    loses_every: u32,
}

async fn send(
    gateway: &watch::Sender<Gateway>,
    key: String,
    cents: i64,
) -> anyhow::Result<&'static str> {
    let (mut state, mut is_lost) = ("", false);
    gateway.send_modify(|it| {
        state = *it.keys.entry(key).or_insert_with(|| {
            if it.refuses {
                return "refused";
            }
            it.paid_out += cents;
            "refunded"
        });
        it.requests += 1;
        is_lost = it.requests.is_multiple_of(it.loses_every);
    });
    gateway.subscribe().wait_for(|it| !it.is_stalled).await?;
    anyhow::ensure!(!is_lost, "the reply was lost");
    Ok(state)
}

#[derive(Clone)]
struct Payment {
    id: i64,
    pool: PgPool,
    gateway: watch::Sender<Gateway>,
}

/// Has the payments 1 and 2, of 100 cents each.
struct Shop {
    bank: Bank,
    gateway: watch::Sender<Gateway>,
}

impl Shop {
    async fn open() -> Self {
        let (bank, gateway) = (Bank::open().await, watch::Sender::default());
        let shop = Self { bank, gateway };
        shop.sql(include_str!(concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/refund.sql"
        )))
        .await;
        shop.sql("INSERT INTO payments VALUES (1, 100), (2, 100)")
            .await;
        shop
    }

    async fn sql(&self, sql: &'static str) {
        raw_sql(sql).execute(&self.bank.pool).await.unwrap();
    }

    fn start_for(&self, id: i64, request: u64, cents: i64) -> Call {
        let (pool, gateway) = (self.bank.pool.clone(), self.gateway.clone());
        let payment = Payment { id, pool, gateway };
        self.bank.spawn(refund(payment, request, cents))
    }

    fn start(&self, request: u64, cents: i64) -> Call {
        self.start_for(1, request, cents)
    }

    /// Lets the gateway pay request 1 out, and lose the reply.
    async fn lose_reply(&self, cents: i64) {
        self.gateway.send_modify(|it| it.loses_every = 1);
        assert_fails(outcome(self.start(1, cents)).await, "reply was lost");
        self.gateway.send_modify(|it| it.loses_every = 0);
    }

    /// Starts request 1 for 60, and waits until the gateway withholds its reply.
    async fn stall(&self) -> Call {
        self.gateway.send_modify(|it| it.is_stalled = true);
        let call = self.start(1, 60);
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
        assert_eq!(self.gateway.borrow().paid_out, cents);
        let left = query_scalar::<_, i64>("SELECT sum(refundable)::bigint FROM payments");
        assert_eq!(left.fetch_one(&self.bank.pool).await.unwrap(), 200 - cents);
    }
}

#[tokio::test]
async fn lost_reply_counts_against_the_limit_and_its_retry_completes_it() {
    let shop = Shop::open().await;
    shop.lose_reply(60).await;
    for (request, cents, status) in [(2, 60, 422), (1, 30, 422), (3, -1, 422), (1, 60, 200)] {
        assert_eq!(outcome(shop.start(request, cents)).await, Ok(status));
    }
    assert_eq!(outcome(shop.start(1, 60)).await, Ok(200));
    assert_eq!(shop.requests(), 2);
    shop.assert_refunded(60).await;
}

#[tokio::test]
async fn refund_is_not_resent_after_its_key_is_forgotten() {
    let shop = Shop::open().await;
    shop.lose_reply(30).await;
    shop.gateway.send_modify(|it| it.keys.clear());
    shop.sql("UPDATE refunds SET since = since - interval '6 hours'")
        .await;
    assert_eq!(outcome(shop.start(2, 20)).await, Ok(200));
    assert_eq!(outcome(shop.start(1, 30)).await, Ok(422));
    shop.assert_refunded(50).await;
}

#[tokio::test]
async fn two_payments_can_have_the_same_request_id() {
    let shop = Shop::open().await;
    for payment in [1, 2] {
        assert_eq!(outcome(shop.start_for(payment, 1, 60)).await, Ok(200));
    }
    shop.assert_refunded(120).await;
}

#[tokio::test]
async fn refund_in_flight_is_not_resent_even_after_its_caller_has_left() {
    let shop = Shop::open().await;
    shop.stall().await.abort();
    let retry = shop.start(1, 60);
    let is_waiting = || !shop.bank.locks.snapshot().waiting.is_empty();
    eventually(async || is_waiting() || shop.requests() > 1).await;
    shop.resume();
    assert_eq!(outcome(retry).await, Ok(200));
    assert_eq!(shop.requests(), 1);
    shop.assert_refunded(60).await;
}

/// The retry sees what it would see after a kill, and the first call also continues later.
async fn overlap_after_a_lost_lock(shop: &Shop) -> [Result<i64, String>; 2] {
    let (first, locks) = (shop.stall().await, &shop.bank.locks);
    let held = locks.inspect("refund:1:1").await.unwrap().unwrap();
    let removed = locks.remove(&held.key, held.holders[0].token());
    assert!(removed.await.unwrap());
    let retry = shop.start(1, 60);
    eventually(async || shop.requests() == 2).await;
    assert_eq!(outcome(shop.start(2, 60)).await, Ok(422));
    shop.resume();
    [outcome(first).await, outcome(retry).await]
}

#[tokio::test]
async fn limit_holds_after_the_lock_is_lost() {
    let shop = Shop::open().await;
    assert_eq!(overlap_after_a_lost_lock(&shop).await, [Ok(200), Ok(200)]);
    shop.assert_refunded(60).await;
}

#[tokio::test]
async fn refusal_restores_its_amount_once_and_blocks_no_other_refund() {
    let shop = Shop::open().await;
    shop.gateway.send_modify(|it| it.refuses = true);
    assert_eq!(overlap_after_a_lost_lock(&shop).await, [Ok(422), Ok(422)]);
    shop.assert_refunded(0).await;
    shop.gateway.send_modify(|it| it.refuses = false);
    assert_eq!(outcome(shop.start(3, 100)).await, Ok(200));
    shop.assert_refunded(100).await;
}

/// Each client retries only after an error, so all of them stop.
#[tokio::test]
async fn concurrent_refunds_with_lost_replies_get_422_above_the_limit() {
    let shop = Shop::open().await;
    shop.gateway.send_modify(|it| it.loses_every = 3);
    let (mut open, mut statuses) = (Vec::from_iter(0..64), BTreeMap::new());
    eventually(async || {
        let calls = Vec::from_iter(open.drain(..).map(|it| (shop.start(it, 7), it)));
        for (call, request) in calls {
            match outcome(call).await {
                Ok(status) => *statuses.entry(status).or_insert(0) += 1,
                Err(_) => open.push(request),
            }
        }
        open.is_empty()
    })
    .await;
    assert_eq!(statuses, BTreeMap::from([(200, 14), (422, 50)]));
    shop.assert_refunded(98).await;
}
