"""The guide's program keeps its promises under load and faults.

Usage: guide_faults.py [FILTER]
"""

import random
import socket
import sys
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import Future

import guide_page
from guide_build import build
from guide_provider import FAILED, PENDING, REFUSED, UNAVAILABLE, Reply
from guide_servers import HOST, PATIENCE, Process, Shop, Violation, assert_money_is_right, eventually, psql, run_test

Test = Callable[[Shop], None]
TESTS: list[Test] = []
OPEN, PAID, CANCELLED = (200, "open"), (200, "paid"), (200, "cancelled")


def test(function: Test) -> Test:
    TESTS.append(function)
    return function


def expect(shop: Shop, instance: Process, path: str, expected: Reply, json: str = "") -> None:
    reply = shop.send([instance], path, json).result()
    assert reply == expected, f"{path} {json}: {reply}"


def fail(instance: Process, path: str, json: str = "") -> None:
    eventually(f"{path} fails", lambda: instance.request(path, json)[0] == 500)


def lose_one_reply(shop: Shop, prefix: str) -> None:
    shop.provider.fault = lambda path: path.startswith(prefix) and not shop.provider.count(prefix)


def delay_replies(shop: Shop, seconds: float) -> None:
    def slow(_: str) -> bool:
        time.sleep(seconds)
        return False

    shop.provider.fault = slow


def start_with_a_lost_charge(shop: Shop) -> Process:
    """Returns an instance after the gateway has charged order 1, and its reply was lost."""
    instance = shop.start_and_sweep()
    lose_one_reply(shop, "/charges")
    fail(instance, "/orders/1/pay")
    assert shop.provider.effects["charges"] == {1: 1}
    return instance


def pass_six_hours(shop: Shop) -> None:
    """The provider forgets its keys in that time."""
    shop.sql("UPDATE orders SET since = since - interval '6 hours'")
    shop.provider.keys.clear()


def assert_old_charge_is_never_resent(shop: Shop, instance: Process) -> None:
    """Also follows the guide's advice for such a record."""
    for _ in range(5):
        pass_six_hours(shop)
        expect(shop, instance, "/orders/1/pay", (422, "charging"))
        expect(shop, instance, "/orders/1/cancel", (422, "charging"))
        expect(shop, instance, "/orders/1", (422, "charging"), "[1]")
    shop.start_and_sweep()
    assert shop.provider.effects["charges"] == {1: 1}
    shop.sql("UPDATE orders SET state = 'paid', version = version + 1, since = now() WHERE id = 1 AND version = 1")
    expect(shop, instance, "/orders/1/cancel", CANCELLED)
    assert_money_is_right(shop)


@test
def charge_is_not_resent_after_its_key_is_forgotten(shop: Shop) -> None:
    assert_old_charge_is_never_resent(shop, start_with_a_lost_charge(shop))


def assert_unknown_outcome_charges_once(shop: Shop, outcome: Reply) -> None:
    instance = shop.start_and_sweep()
    shop.provider.outcomes["/charges/1"] = outcome
    for action in ["pay", "pay", "cancel"]:
        fail(instance, f"/orders/1/{action}")
    assert_old_charge_is_never_resent(shop, instance)


@test
def pending_charge_is_made_once(shop: Shop) -> None:
    assert_unknown_outcome_charges_once(shop, PENDING)


@test
def charge_with_a_stored_500_is_made_once(shop: Shop) -> None:
    assert_unknown_outcome_charges_once(shop, FAILED)


@test
def charge_with_an_unexplained_400_is_made_once(shop: Shop) -> None:
    assert_unknown_outcome_charges_once(shop, (400, "try again"))


@test
def refund_is_not_resent_after_its_key_is_forgotten(shop: Shop) -> None:
    instance = shop.start_and_sweep()
    expect(shop, instance, "/orders/1/pay", PAID)
    # The age of an order that has no record does not matter.
    pass_six_hours(shop)
    lose_one_reply(shop, "/refunds")
    fail(instance, "/orders/1/cancel")
    pass_six_hours(shop)
    expect(shop, instance, "/orders/1/cancel", (422, "refunding"))
    assert shop.provider.effects["refunds"] == {1: 1}


@test
def key_that_is_forgotten_within_the_hour_charges_twice(shop: Shop) -> None:
    """The negative control of `assert_money_is_right`."""
    instance = start_with_a_lost_charge(shop)
    shop.provider.keys.clear()
    expect(shop, instance, "/orders/1/pay", PAID)
    try:
        assert_money_is_right(shop)
    except Violation:
        return
    raise AssertionError("the second charge went unseen")


@test
def cancellation_refunds_a_charge_whose_reply_was_lost(shop: Shop) -> None:
    expect(shop, start_with_a_lost_charge(shop), "/orders/1/cancel", CANCELLED)
    assert shop.provider.effects["refunds"] == {1: 1}
    assert_money_is_right(shop)


@test
def sweep_continues_past_a_failure_and_completes_a_charge(shop: Shop) -> None:
    start_with_a_lost_charge(shop)
    shop.sql("INSERT INTO orders VALUES (0, '{1}', 500, 'picking'), (4, '{1}', 500, 'picking')")
    # An update moves the row behind the failing ones.
    shop.sql("UPDATE orders SET state = 'open' WHERE id = 1; UPDATE orders SET state = 'charging' WHERE id = 1")
    shop.provider.outcomes = {"/picks/0": UNAVAILABLE, "/picks/4": UNAVAILABLE}
    shop.start_and_sweep()
    assert shop.sql("SELECT state FROM orders WHERE id = 1") == ["paid"]
    assert shop.provider.effects["charges"] == {1: 1}
    assert shop.provider.count("/picks") == 2


@test
def retry_repeats_the_key_of_a_record_that_the_database_has_lost(shop: Shop) -> None:
    instance = start_with_a_lost_charge(shop)
    shop.sql("UPDATE orders SET state = 'open', version = 0 WHERE id = 1")
    expect(shop, instance, "/orders/1/pay", PAID)
    assert_money_is_right(shop)


@test
def late_refusal_does_not_undo_the_next_charge(shop: Shop) -> None:
    provider, one, other = shop.provider, shop.start_and_sweep(), shop.start_and_sweep()
    provider.outcomes, provider.held = {"/charges/1": REFUSED}, "/charges"
    stale = shop.clients.submit(one.request, "/orders/1/pay")
    eventually("the charge is sent", lambda: provider.count("/charges"))
    provider.outcomes, provider.held = {}, "none"
    shop.redis("DEL", "lock:order:1")
    # The next holder gets the stored refusal, charges again, and loses that reply.
    provider.fault = lambda path: path.startswith("/charges") and provider.count("/charges") == 2
    fail(other, "/orders/1/pay")
    provider.resume.set()
    assert stale.result()[0] == 500
    expect(shop, other, "/orders/1/pay", PAID)
    assert_money_is_right(shop)


@test
def declined_order_can_be_paid_or_cancelled(shop: Shop) -> None:
    instance = shop.start()
    shop.provider.outcomes = {"/charges/1": REFUSED, "/charges/2": REFUSED}
    expect(shop, instance, "/orders/1/pay", (422, "open"))
    expect(shop, instance, "/orders/2/pay", (422, "open"))
    expect(shop, instance, "/orders/1/cancel", CANCELLED)
    shop.provider.outcomes = {}
    expect(shop, instance, "/orders/2/pay", PAID)
    assert_money_is_right(shop)


@test
def order_can_be_cancelled_after_a_refused_refund(shop: Shop) -> None:
    instance = shop.start()
    expect(shop, instance, "/orders/1/pay", PAID)
    shop.provider.outcomes = {"/refunds/1": REFUSED}
    expect(shop, instance, "/orders/1/cancel", (422, "paid"))
    assert_money_is_right(shop)
    shop.provider.outcomes = {}
    expect(shop, instance, "/orders/1/cancel", CANCELLED)
    assert_money_is_right(shop)


@test
def request_that_cannot_succeed_gets_422(shop: Shop) -> None:
    instance = shop.start()
    expect(shop, instance, "/orders/4", OPEN, "[1]")
    expect(shop, instance, "/orders/4", OPEN, "[1]")
    expect(shop, instance, "/orders/4", (422, "the id belongs to another cart"), "[2]")
    expect(shop, instance, "/orders/5", (422, "sold out"), "[1, 2]")
    expect(shop, instance, "/orders/5/pay", (422, "sold out"))
    expect(shop, instance, "/orders/6", (422, "sold out"), "[2, 2]")
    shop.provider.outcomes = {"/picks/7": REFUSED}
    expect(shop, instance, "/orders/7", (422, "sold out"), "[2]")
    for cart in [[], list(range(101))]:
        expect(shop, instance, "/orders/8", (422, "invalid cart"), str(cart))
    expect(shop, instance, "/orders/2/cancel", CANCELLED)
    expect(shop, instance, "/orders/2/pay", (422, "cancelled"))
    assert shop.provider.effects["picks"] == {4: 1}
    assert shop.provider.count("/charges") == 0


@test
def failing_pick_keeps_its_unit_and_blocks_no_other_cart(shop: Shop) -> None:
    instance = shop.start()
    shop.provider.stock[1] = 21
    shop.provider.outcomes = {"/picks/4": UNAVAILABLE}
    fail(instance, "/orders/4", "[1]")
    for order in range(10, 30):
        expect(shop, instance, f"/orders/{order}", OPEN, "[1]")
    expect(shop, instance, "/orders/30", (422, "sold out"), "[1]")
    shop.provider.outcomes = {}
    expect(shop, instance, "/orders/4", OPEN, "[1]")
    assert shop.provider.stock[1] == 0


@test
def cart_of_four_products_is_placed_at_3_seconds_a_call(shop: Shop) -> None:
    instance = shop.start()
    delay_replies(shop, 3)
    assert instance.request("/orders/4", "[1, 2, 3, 4]") == OPEN
    assert shop.provider.effects["picks"] == {4: 1}


@test
def service_runs_behind_pgbouncer(shop: Shop) -> None:
    shop.start_pgbouncer()
    instance = shop.start()
    expect(shop, instance, "/orders/4", OPEN, "[1]")
    expect(shop, instance, "/orders/4/pay", PAID)
    expect(shop, instance, "/orders/4/cancel", CANCELLED)
    assert psql(shop.environment["DATABASE_URL"], "SHOW statement_timeout") == ["5s"]


@test
def abandoned_payment_finishes_after_sigterm(shop: Shop) -> None:
    instance = shop.start_and_sweep()
    shop.provider.held = "/charges"
    with socket.create_connection((HOST, instance.port)) as client:
        client.sendall(b"POST /orders/1/pay HTTP/1.1\r\nHost: shop\r\n\r\n")
        eventually("the charge is sent", lambda: shop.provider.count("/charges"))
    instance.child.terminate()
    eventually("the port closes", lambda: not instance.is_listening())
    shop.provider.resume.set()
    assert instance.child.wait(PATIENCE) == 0
    assert shop.sql("SELECT state FROM orders WHERE id = 1") == ["paid"]
    assert shop.redis("EXISTS", "lock:order:1") == "0"


@test
def stalled_client_does_not_block_the_exit(shop: Shop) -> None:
    instance = shop.start()
    with socket.create_connection((HOST, instance.port)) as client:
        client.sendall(b"POST /orders/1/pay HTTP/1.1\r\n")
        expect(shop, instance, "/orders/99/pay", (404, ""))
        instance.child.terminate()
        assert instance.child.wait(25) == 0


@test
def busy_key_gives_409_and_an_outage_503(shop: Shop) -> None:
    instance = shop.start()
    shop.redis("SET", "lock:order:1", "another")
    eventually("the status is 409", lambda: instance.request("/orders/1/pay")[0] == 409)
    shop.kill_redis()
    assert instance.request("/orders/1/pay")[0] == 503
    shop.start_redis()
    expect(shop, instance, "/orders/1/pay", PAID)


def wait_until_the_job_has_succeeded(shop: Shop) -> None:
    def is_retained() -> bool:
        return any(int(shop.redis("TTL", key)) > 25 * 3600 for key in shop.redis("KEYS", "lock:job:*").split())

    eventually("the key is retained", is_retained)


@test
def job_continues_past_a_failure_and_retries_only_that_step(shop: Shop) -> None:
    lose_one_reply(shop, "/mail/1")
    first = shop.start()
    eventually("the run fails", lambda: "incomplete" in first.log.read_text())
    assert shop.provider.effects["mail"] == {1: 1, 2: 1, 3: 1}
    shop.start()
    wait_until_the_job_has_succeeded(shop)
    assert shop.provider.effects["mail"] == {1: 2, 2: 1, 3: 1}


@test
def job_skips_an_order_that_is_paid_during_its_run(shop: Shop) -> None:
    shop.provider.held = "/mail"
    instance = shop.start()
    eventually("the job starts", lambda: shop.provider.count("/mail"))
    expect(shop, instance, "/orders/3/pay", PAID)
    shop.provider.resume.set()
    wait_until_the_job_has_succeeded(shop)
    assert shop.provider.effects["mail"].keys() == {1, 2}


@test
def job_that_exceeds_max_hold_does_not_overlap_its_next_run(shop: Shop) -> None:
    source = guide_page.replace(guide_page.service(), 'ttl = "30s", max_hold = "1h"', 'ttl = "1s", max_hold = "2s"')
    source = guide_page.replace(source, "sleep(Duration::from_mins(1))", "sleep(Duration::from_millis(200))")
    program = build({"short_job": source})["short_job"]
    shop.add_orders(97, needs_reminder=True)
    delay_replies(shop, 0.1)
    instances = [shop.start(program), shop.start(program)]
    wait_until_the_job_has_succeeded(shop)
    stops = sum(instance.log.read_text().count("incomplete") for instance in instances)
    mails = shop.provider.effects["mail"]
    # A run that is stopped can have sent one mail without recording it.
    assert len(mails) == 100 and mails.total() <= 100 + stops, (mails, stops)
    assert stops > 0


@test
def job_finishes_after_sigterm(shop: Shop) -> None:
    shop.provider.held = "/mail"
    instance = shop.start()
    eventually("the job starts", lambda: shop.provider.count("/mail"))
    instance.child.terminate()
    eventually("the port closes", lambda: not instance.is_listening())
    shop.provider.resume.set()
    assert instance.child.wait(PATIENCE) == 0
    assert shop.sql("SELECT id FROM orders WHERE reminded = 0") == []


@test
def no_payment_of_128_clients_fails(shop: Shop) -> None:
    orders, instances = shop.add_orders(1024), [shop.start(), shop.start()]
    delay_replies(shop, 0.05)
    replies = Counter(shop.clients.map(lambda it: instances[it % 2].request(f"/orders/{it}/pay"), orders))
    assert replies == {PAID: 1024}, replies
    assert shop.provider.count("/charges") == 1024
    assert_money_is_right(shop)


@test
def money_is_right_through_all_faults(shop: Shop) -> None:
    provider, orders, instances = shop.provider, shop.add_orders(600), [shop.start(), shop.start()]
    declined = orders[::25]
    provider.outcomes = {f"/charges/{order}": REFUSED for order in declined}
    provider.stock.update(dict.fromkeys(range(100), 1000))

    def unreliable(_: str) -> bool:
        # 1% of the calls take effect after the program's timeout, and 5% lose their reply.
        time.sleep(6 if random.random() < 0.01 else random.uniform(0, 0.1))
        return random.random() < 0.05

    def send(path: str, json: str = "") -> Future[Reply]:
        return shop.send(instances, path, json, first_timeout=random.choice([0.03, 30]))

    provider.fault = unreliable
    pays, cancels, carts = {}, {}, {}
    for order in orders:
        pays[order] = [send(f"/orders/{order}/pay"), send(f"/orders/{order}/pay")]
        if order % 2:
            cancels[order] = send(f"/orders/{order}/cancel")
        if order % 6 == 0:
            carts[order + 1000] = send(f"/orders/{order + 1000}", str(random.sample(range(100), 2)))

    def after_charges(count: int) -> None:
        eventually(f"{count} orders are charged", lambda: len(provider.effects["charges"]) >= count)

    def restart(instance: Process) -> None:
        instance.child.wait(PATIENCE)
        instance.spawn()
        instance.wait_until_listening()

    after_charges(40)
    instances[0].child.terminate()
    after_charges(80)
    instances[1].kill()
    restart(instances[1])
    restart(instances[0])
    after_charges(180)
    shop.kill_redis()
    shop.start_redis()
    after_charges(280)
    instances[0].kill()
    restart(instances[0])

    for order, replies in pays.items():
        allowed = [(422, "open") if order in declined else PAID] + [(422, "cancelled")] * (order in cancels)
        assert all(it.result() in allowed for it in replies), order
    assert all(reply.result() == CANCELLED for reply in cancels.values())
    assert all(reply.result() == OPEN for reply in carts.values())
    # A payment whose client has left can still be running for a declined order.
    eventually("each order is settled", lambda: shop.sql("SELECT id FROM orders WHERE state LIKE '%ing'") == [])
    eventually("the late calls have landed", lambda: not provider.in_flight)
    assert_money_is_right(shop)
    assert provider.effects["picks"] == dict.fromkeys(carts, 1)
    assert provider.effects["returns"] == dict.fromkeys(cancels, 1)
    charges, refunds = provider.effects["charges"].total(), provider.effects["refunds"].total()
    print(f"{charges} charges in {provider.count('/charges')} calls, and {refunds} refunds")


def main(name: str = "") -> None:
    program = build({"service": guide_page.service()})["service"]
    tests = [it for it in TESTS if name in it.__name__]
    assert tests, f"no test matches {name}"
    for it in tests:
        run_test(it, program)


if __name__ == "__main__":
    main(*sys.argv[1:])
