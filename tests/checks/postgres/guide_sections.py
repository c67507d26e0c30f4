"""Builds the guide's program from its blocks, and runs it. `tests/checks/postgres.sh` starts this.

Usage: guide_check.py PROJECT sections|faults [FILTER]
"""

import os
import random
import re
import shlex
import socket
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import Future
from pathlib import Path

import guide_page
from guide_page import Step
from guide_servers import HOST, PATIENCE, Process, Shop, Violation, eventually, open_shop, run

PROGRAMS = Path(os.environ["CARGO_TARGET_DIR"]) / "debug/examples"


def cargo(project: Path, *arguments: str) -> str:
    command = ["cargo", *arguments, "--quiet", "--manifest-path", str(project / "Cargo.toml")]
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout


def write(project: Path, name: str, source: str) -> str:
    """Adds a program, and returns the option that selects it. An unchanged one is not built again."""
    path = project / f"examples/{name}.rs"
    path.parent.mkdir(parents=True, exist_ok=True)
    if not path.exists() or path.read_text() != source:
        path.write_text(source)
    return f"--example={name}"


def require(condition: object, message: str) -> None:
    if not condition:
        raise Violation(message)


def curl(command: str, instance: Process) -> str:
    """Runs one of the guide's commands. Like any client, it repeats a request that has failed."""
    program, *arguments = shlex.split(command.replace("127.0.0.1:3000", instance.address))
    # Debian 11 and Ubuntu 22.04 have a curl without `--json`.
    if "--json" in arguments and "--json" not in run(program, "--help", "all"):
        arguments = ["-HContent-Type:application/json", *("-d" if it == "--json" else it for it in arguments)]
    return run(program, "-qsSf", "--noproxy", "*", "--retry", "60", "--retry-delay", "1", "--retry-all-errors", *arguments)


def follow(shop: Shop, step: Step, provider: Process) -> None:
    """Runs the service after one section, and compares its output with the guide's."""
    start = len(provider.log.read_text().splitlines())
    instance = shop.start(PROGRAMS / step.name)
    for command, expected in step.commands or [("curl 127.0.0.1:3000/orders/3", "open")]:
        output = curl(command, instance)
        assert output == expected, f"{command}: {output}"

    def without_days(lines: list[str]) -> list[str]:
        return [re.sub(r"^(/mail/\d+)/\d+", r"\1", line) for line in lines]

    def printed() -> list[str]:
        return without_days(provider.log.read_text().splitlines()[start:])

    if step.lines:
        eventually(f"the provider prints {step.lines}", lambda: set(printed()) >= set(without_days(step.lines)))
        # A call that times out on a busy machine is sent again.
        lines = set(printed()) if "failed" in instance.log.read_text() else printed()
        assert sorted(lines) == sorted(without_days(step.lines)), lines
    if "ctrl_c" in step.source:
        instance.child.terminate()
        assert instance.child.wait(PATIENCE) == 0
    instance.kill()
    # A reader takes longer to restart the service than a killed job's key lasts.
    shop.redis("FLUSHALL")


def start_two(shop: Shop) -> list[Process]:
    return [shop.start(), shop.start()]


def race(shop: Shop, held: str, first: tuple[str, str], second: tuple[str, str]) -> list[str]:
    """Sends a request to a second instance while the first awaits the provider, and returns both states."""
    provider, (one, other) = shop.provider, start_two(shop)
    provider.held = held
    replies = [shop.send([one], *first)]
    eventually("the provider is called", lambda: provider.count(held))
    commands = shop.monitor()
    replies.append(shop.send([other], *second))
    # A call that finds a key held reads its remaining time.
    waits = re.compile('"PTTL" "lock:(order|stock):')
    eventually("the second request waits or overlaps", lambda: provider.overlaps or waits.search(commands.read_text()))
    provider.resume.set()
    return [reply.result() for reply in replies]


def assert_money_is_right(shop: Shop) -> None:
    charges, refunds = shop.provider.effects["charges"], shop.provider.effects["refunds"]
    allowed = {"paid": [(1, 0)], "cancelled": [(0, 0), (1, 1)], "open": [(0, 0)], "declined": [(0, 0)]}
    for row in shop.sql("SELECT id, state FROM orders"):
        order, state = row.split("|")
        moved = (charges[int(order)], refunds[int(order)])
        require(moved in allowed.get(state, []), f"order {order} is {state} after (charges, refunds) = {moved}")


def cancellation_waits_for_a_payment(shop: Shop) -> None:
    states = race(shop, "/charges", ("/orders/1/pay", ""), ("/orders/1/cancel", ""))
    require(not shop.provider.overlaps, "a charge in flight was sent again")
    assert states[1] == "cancelled", states
    assert_money_is_right(shop)


def last_unit_is_sold_once(shop: Shop) -> None:
    states = race(shop, "/stock", ("/orders/4", "[1]"), ("/orders/5", "[1]"))
    require(shop.provider.stock[1] == 0, "the last unit was sold twice")
    require(not shop.provider.overlaps, "two carts read the stock together")
    assert sorted(states) == ["open", "sold out"], states


def one_instance_sends_the_mail(shop: Shop) -> None:
    provider = shop.provider
    provider.held = "/mail"
    # Enough orders that the first run continues even if its calls time out.
    shop.sql("INSERT INTO orders SELECT generate_series(4, 40), 100")
    shop.start()
    eventually("the job starts", lambda: provider.count("/mail"))
    commands = shop.monitor()
    shop.start()
    eventually("the second instance tries", lambda: provider.overlaps or '"SET" "lock:job:' in commands.read_text())
    provider.resume.set()
    require(not provider.overlaps, "two instances sent the mail")
    eventually("each order has its mail", lambda: len(provider.effects["mail"]) == 40)
    require(not provider.overlaps, "two instances sent the mail")


# The test that must fail without each function's attribute.
NEEDS_ITS_LOCK = {
    "pay": cancellation_waits_for_a_payment,
    "cancel": cancellation_waits_for_a_payment,
    "place": last_unit_is_sold_once,
    "remind_all": one_instance_sends_the_mail,
}


def check_sections(project: Path) -> None:
    *steps, with_test = guide_page.steps()
    mutants = guide_page.without_each_attribute(steps[-1].source)
    assert mutants.keys() == NEEDS_ITS_LOCK.keys(), list(mutants)
    assert len(steps[1].source.splitlines()) <= 40
    sources = {step.name: step.source for step in steps} | {"provider": guide_page.provider()}
    sources |= {f"without_{name}": source for name, source in mutants.items()}
    cargo(project, "build", *(write(project, *program) for program in sources.items()))
    output = cargo(project, "test", write(project, with_test.name, with_test.source))
    assert "1 passed" in output, output

    with open_shop(PROGRAMS / "provider") as shop:
        provider = shop.start()
        shop.environment["PROVIDER_URL"] = f"http://{provider.address}"
        for step in steps:
            if "axum" in step.source:
                follow(shop, step, provider)
            else:
                assert run(PROGRAMS / step.name).splitlines() == step.lines, step.name
            print(f"{step.name} gives the guide's output")

    for test in dict.fromkeys(NEEDS_ITS_LOCK.values()):
        run_test(test, steps[-1].name)
    for name, test in NEEDS_ITS_LOCK.items():
        try:
            run_test(test, f"without_{name}")
        except Violation as violation:
            print(f"without the attribute of {name}, {violation}")
        else:
            raise AssertionError(f"{name} does not need its attribute")


def add_orders(shop: Shop, count: int) -> range:
    """Adds orders that need no reminder."""
    shop.sql(f"INSERT INTO orders SELECT generate_series(10, {count + 9}), 100, 'open', 1000000")
    return range(10, count + 10)


def no_payment_of_128_clients_fails(shop: Shop) -> None:
    orders, instances = add_orders(shop, 1024), start_two(shop)

    def slow(_: str) -> bool:
        time.sleep(0.05)
        return False

    shop.provider.fault = slow
    replies = Counter(shop.clients.map(lambda it: instances[it % 2].request(f"/orders/{it}/pay"), orders))
    assert replies == {(200, "paid"): 1024}, replies
    assert shop.provider.count("/charges") == 1024
    assert_money_is_right(shop)


def money_is_right_through_all_faults(shop: Shop) -> None:
    provider, orders, instances = shop.provider, add_orders(shop, 600), start_two(shop)
    provider.declined = set(orders[::25])
    provider.stock.update(dict.fromkeys(range(100), 1000))

    def unreliable(_: str) -> bool:
        # 1% of the calls take effect after the program's timeout, and 5% lose their reply.
        time.sleep(6 if random.random() < 0.01 else random.uniform(0, 0.1))
        return random.random() < 0.05

    def send(path: str, json: str = "") -> Future[str]:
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
        final = "declined" if order in provider.declined else "paid"
        assert all(it.result() in (final, "cancelled") for it in replies), order
    for order, reply in cancels.items():
        assert reply.result() in ("cancelled", "declined"), order
    assert all(reply.result() == "open" for reply in carts.values())
    eventually("the late calls have landed", lambda: not provider.in_flight)
    assert_money_is_right(shop)
    assert shop.sql("SELECT id FROM orders WHERE state = 'paid' AND id % 2 = 1") == []
    assert provider.effects["picks"] == dict.fromkeys(carts, 2)
    charges, refunds = provider.effects["charges"].total(), provider.effects["refunds"].total()
    print(f"{charges} charges in {provider.count('/charges')} calls, and {refunds} refunds")


def lose_one_reply(shop: Shop, prefix: str) -> None:
    shop.provider.fault = lambda path: path.startswith(prefix) and not shop.provider.count(prefix)


def cancellation_refunds_a_charge_whose_reply_was_lost(shop: Shop) -> None:
    instance = shop.start()
    lose_one_reply(shop, "/charges")
    eventually("the charge is sent", lambda: instance.request("/orders/1/pay")[0] == 500)
    assert shop.send([instance], "/orders/1/cancel").result() == "cancelled"
    assert shop.provider.effects["refunds"] == {1: 1}
    assert_money_is_right(shop)


def forgotten_idempotency_key_charges_twice(shop: Shop) -> None:
    """The guide states this limit. It is also the negative control of `assert_money_is_right`."""
    instance = shop.start()
    lose_one_reply(shop, "/charges")
    eventually("the charge is sent", lambda: instance.request("/orders/1/pay")[0] == 500)
    shop.provider.keys.clear()
    assert shop.send([instance], "/orders/1/pay").result() == "paid"
    try:
        assert_money_is_right(shop)
    except Violation:
        return
    raise AssertionError("the second charge went unseen")


def next_cart_completes_an_abandoned_pick(shop: Shop) -> None:
    instance = shop.start()
    shop.sql("INSERT INTO orders VALUES (4, 500); INSERT INTO picks VALUES (1, 4)")
    assert shop.send([instance], "/orders/5", "[1]").result() == "sold out"
    assert shop.send([instance], "/orders/4", "[1]").result() == "open"
    assert shop.provider.effects["picks"] == {4: 1}


def abandoned_payment_finishes_after_sigterm(shop: Shop) -> None:
    instance = shop.start()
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


def stalled_client_does_not_block_the_exit(shop: Shop) -> None:
    instance = shop.start()
    with socket.create_connection((HOST, instance.port)) as client:
        client.sendall(b"POST /orders/1/pay HTTP/1.1\r\n")
        assert instance.request("/orders/99", method="GET")[0] == 404
        instance.child.terminate()
        assert instance.child.wait(25) == 0


def busy_key_gives_409_and_an_outage_503(shop: Shop) -> None:
    instance = shop.start()
    shop.redis("SET", "lock:order:1", "another")
    eventually("the status is 409", lambda: instance.request("/orders/1/pay")[0] == 409)
    shop.kill_redis()
    assert instance.request("/orders/1/pay")[0] == 503
    shop.start_redis()
    assert shop.send([instance], "/orders/1/pay").result() == "paid"


def job_continues_past_a_failure_and_retries_only_that_step(shop: Shop) -> None:
    lose_one_reply(shop, "/mail/1/")
    first = shop.start()
    eventually("the run fails", lambda: "incomplete" in first.log.read_text())
    assert shop.provider.effects["mail"] == {1: 1, 2: 1, 3: 1}
    shop.start()

    def is_retained() -> bool:
        return any(int(shop.redis("TTL", key)) > 25 * 3600 for key in shop.redis("KEYS", "lock:job:*").split())

    eventually("the key is retained", is_retained)
    assert shop.provider.effects["mail"] == {1: 2, 2: 1, 3: 1}


def job_finishes_after_sigterm(shop: Shop) -> None:
    shop.provider.held = "/mail"
    instance = shop.start()
    eventually("the job starts", lambda: shop.provider.count("/mail"))
    instance.child.terminate()
    eventually("the port closes", lambda: not instance.is_listening())
    shop.provider.resume.set()
    assert instance.child.wait(PATIENCE) == 0
    assert shop.sql("SELECT id FROM orders WHERE reminded = 0") == []


FAULTS = [
    cancellation_refunds_a_charge_whose_reply_was_lost,
    forgotten_idempotency_key_charges_twice,
    next_cart_completes_an_abandoned_pick,
    abandoned_payment_finishes_after_sigterm,
    stalled_client_does_not_block_the_exit,
    busy_key_gives_409_and_an_outage_503,
    job_continues_past_a_failure_and_retries_only_that_step,
    job_finishes_after_sigterm,
    no_payment_of_128_clients_fails,
    money_is_right_through_all_faults,
]


def run_test(test: Callable[[Shop], None], program: str) -> None:
    start = time.monotonic()
    with open_shop(PROGRAMS / program) as shop:
        test(shop)
    print(f"{test.__name__}: ok, {time.monotonic() - start:.0f} s", flush=True)


def check_faults(project: Path, name: str = "") -> None:
    # The last step adds only a test.
    step = guide_page.steps()[-2]
    cargo(project, "build", write(project, step.name, step.source))
    tests = [test for test in FAULTS if name in test.__name__]
    assert tests, f"no test matches {name}"
    for test in tests:
        run_test(test, step.name)


if __name__ == "__main__":
    if sys.argv[2] == "sections":
        check_sections(Path(sys.argv[1]))
    else:
        check_faults(Path(sys.argv[1]), *sys.argv[3:])
