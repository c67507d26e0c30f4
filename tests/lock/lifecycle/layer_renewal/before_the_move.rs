//! While its client waits, a request's plain locks are renewed for `give_up_after` from their grant.

use super::*;

/// The second by which a plain lock of a connected request has expired.
const EXPIRED: u64 = LIMIT + TTL + 1;

#[redis_lock(key = "order", ttl = secs(TTL), on_cancel = release)]
async fn long_poll(work: impl Future<Output = Outcome>) -> Outcome {
    work.await
}

#[redis_lock(key = "payment", ttl = secs(TTL))]
async fn pay(seconds: u64, receipt: oneshot::Sender<()>) -> Outcome {
    work_for(seconds).await?;
    receipt.send(()).unwrap();
    Ok(())
}

/// Works for `seconds`, and then pays for 20 s. The receiver fails if the payment is cut off.
fn pay_after(seconds: u64) -> (impl Future<Output = Outcome>, oneshot::Receiver<()>) {
    let (receipt, paid) = oneshot::channel();
    let work = async move { work_for(seconds).await.and(pay(20, receipt).await) };
    (work, paid)
}

#[tokio::test(start_paused = true)]
async fn lock_is_kept_whenever_the_request_moves() {
    for moves_at in [TTL - 1, TTL, TTL + 1, LIMIT, LIMIT + TTL / 2] {
        let service = Service::new();
        let handler = plain(work_for(moves_at + 100));
        let ((), freed_at) = tokio::join!(service.send_for(moves_at, handler), service.freed_at());
        assert_eq!(freed_at, moves_at + 100);
    }
}

#[tokio::test(start_paused = true)]
async fn hung_handler_blocks_its_key_for_the_limit_and_a_ttl() {
    let service = Service::new();
    tokio::spawn(service.layer.protect(plain(pending())));
    service.assert_renewed_until(LIMIT).await;
    assert_eq!(service.warnings(), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn long_poll_keeps_its_ttl() {
    let service = Service::new();
    tokio::spawn(service.layer.protect(long_poll(pending())));
    assert_eq!(service.freed_at().await, TTL);

    let service = Service::new();
    let handler = async { plain(work_for(0)).await.and(long_poll(pending()).await) };
    tokio::spawn(service.layer.protect(handler));
    sleep(secs(1)).await;
    assert_eq!(service.freed_at().await, TTL);
}

#[tokio::test(start_paused = true)]
async fn long_poll_is_renewed_only_while_a_part_of_its_request_has_moved() {
    let service = Service::new();
    let layer = service.layer.clone();
    let poll = async move {
        plain(work_for(0)).await?;
        for start in [0, 70] {
            sleep_until(service.began + secs(start)).await;
            assert!(timeout(secs(1), layer.protect(work_for(50))).await.is_err());
        }
        pending().await
    };
    tokio::spawn(service.layer.protect(long_poll(poll)));
    service.assert_renewed_until(121).await;
}

#[tokio::test(start_paused = true)]
async fn long_poll_is_renewed_while_a_plain_call_has_re_entered_it() {
    let service = Service::new();
    let poll = async {
        work_for(20).await?;
        plain(async { plain(work_for(1)).await.and(work_for(99).await) }).await?;
        pending().await
    };
    tokio::spawn(service.layer.protect(long_poll(poll)));
    service.assert_renewed_until(120).await;
}

#[tokio::test(start_paused = true)]
async fn ttl_limits_a_connected_body_with_on_lost_cancel() {
    #[redis_lock(key = "order", ttl = secs(TTL), on_lost = cancel)]
    async fn cancelled() -> Outcome {
        plain(pending()).await
    }
    let service = Service::new();
    let error = service.layer.protect(cancelled()).await.unwrap_err();
    assert_eq!(error.kind(), lock_runtime::LockErrorKind::Lost);
    assert!(service.began.elapsed() <= secs(TTL));
}

#[tokio::test(start_paused = true)]
async fn guard_that_outlives_a_connected_request_is_not_renewed() {
    let service = Service::new();
    let lock = service.locks.lock("order", secs(TTL));
    let handler = async move {
        let guard = lock.acquire(OnDrop::Release).await?;
        work_for(50).await.and(Ok(guard))
    };
    let _guard = service.layer.protect(handler).await.unwrap();
    service.assert_renewed_until(50).await;
}

#[tokio::test(start_paused = true)]
async fn request_can_nest_extend_and_lock_far_beyond_the_limit() {
    #[redis_lock(key = "order", ttl = secs(TTL), lease = lock)]
    async fn import() -> Outcome {
        for _ in 0..LIMIT / 5 {
            plain(work_for(10)).await?;
        }
        for _ in 0..LIMIT / 5 {
            lock.extend(secs(TTL)).await?;
            work_for(10).await?;
        }
        Ok(())
    }
    let service = Service::new();
    let handler = async { import().await.and(plain(work_for(100)).await) };
    service.layer.protect(handler).await.unwrap();
    assert_eq!(service.began.elapsed().as_secs(), 4 * LIMIT + 100);
    assert_eq!(service.warnings(), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn request_that_has_outlasted_a_lock_is_dropped_instead_of_moved() {
    let service = Service::new();
    let (work, paid) = pay_after(EXPIRED);
    service.send_for(EXPIRED + 1, plain(work)).await;
    paid.await.expect_err("the request is dropped");
    let event = (service.events).wait_for(|it| it.field("outcome") == "request_unfinished");
    let message = event.await.message;
    assert!(message.contains("outlasted the `give_up_after` limit of 200s"));
}

#[tokio::test(start_paused = true)]
async fn request_moves_once_it_has_left_the_lock_that_it_outlasted() {
    let service = Service::new();
    let (work, paid) = pay_after(0);
    let handler = async { plain(work_for(EXPIRED)).await.and(work.await) };
    service.send_for(EXPIRED + 1, handler).await;
    paid.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn request_moves_although_an_enclosing_long_poll_has_expired() {
    let service = Service::new();
    let (work, paid) = pay_after(EXPIRED);
    let poll = async { plain(work_for(0)).await.and(work.await) };
    service.send_for(EXPIRED + 1, long_poll(poll)).await;
    paid.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn request_moves_although_its_key_was_removed() {
    for removed_at in [5, LIMIT + 5] {
        let service = Service::new();
        let (work, paid) = pay_after(EXPIRED);
        let remove = async {
            sleep(secs(removed_at)).await;
            let token = service.locks.snapshot().held[0].token.clone();
            assert!(service.locks.remove("order", &token).await.unwrap());
        };
        tokio::join!(service.send_for(EXPIRED + 1, plain(work)), remove);
        paid.await.unwrap();
    }
}

/// The handler has dropped that part, and not the client, so the rest of the request continues too.
#[tokio::test(start_paused = true)]
async fn nested_part_moves_although_a_lock_has_expired() {
    let service = Service::new();
    let layer = service.layer.clone().give_up_after(secs(TTL));
    let (work, paid) = pay_after(0);
    let handler = async move {
        work_for(EXPIRED).await?;
        assert!(timeout(secs(1), layer.protect(work)).await.is_err());
        Ok(())
    };
    service.layer.protect(plain(handler)).await.unwrap();
    paid.await.unwrap();
}

/// A lock that the layer would never renew can still raise `RedisLockTtlTight`.
#[tokio::test(start_paused = true)]
async fn ttl_share_is_reported_only_for_a_lock_that_is_not_renewed() {
    for (ttl, share) in [(TTL, ""), (5 * LIMIT, "0.01")] {
        let service = Service::new();
        let call = service.locks.lock("order", secs(ttl)).run(work_for(10));
        service.layer.protect(call).await.unwrap();
        let event = (service.events).wait_for(|it| it.field("outcome") == "released");
        assert_eq!(event.await.field("share"), share);
    }
}
