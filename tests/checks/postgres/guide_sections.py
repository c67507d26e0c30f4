"""The guide's program gives the shown output after each section, and needs each of its attributes."""

import shlex
import subprocess
from pathlib import Path

import guide_page
from guide_build import build, cargo, write
from guide_page import Step
from guide_provider import Reply
from guide_servers import (
    PATIENCE,
    TRIES_THE_JOB,
    Process,
    Shop,
    Violation,
    assert_money_is_right,
    eventually,
    open_shop,
    require,
    run,
    run_test,
)


def curl(command: str, instance: Process) -> str:
    """Runs one of the guide's commands. Like any client, it repeats a request that has failed."""
    program, *arguments = shlex.split(command.replace("127.0.0.1:3000", instance.address))
    # Debian 11 and Ubuntu 22.04 have a curl without `--json`.
    if "--json" in arguments and "--json" not in run(program, "--help", "all"):
        arguments = ["-HContent-Type:application/json", *("-d" if it == "--json" else it for it in arguments)]
    arguments = [program, "-qsS", "--noproxy", "*", "--write-out", "%{http_code}", *arguments]
    output = ""

    def is_final() -> bool:
        nonlocal output
        output = subprocess.run(arguments, stdout=subprocess.PIPE, text=True, timeout=PATIENCE).stdout
        return int(output[-3:]) not in (0, 409) and int(output[-3:]) < 500

    eventually(f"{command} ends", is_final)
    return output[:-3]


def follow(shop: Shop, step: Step, program: Path, provider: Process) -> None:
    """Runs the service after one section, and compares its output with the guide's."""
    start = len(provider.log.read_text().splitlines())
    instance = shop.start(program)
    assert shop.send([instance], "/orders/99/pay").result() == (404, "")
    for command, expected in step.commands:
        output = curl(command, instance)
        assert output == expected, f"{command}: {output}"

    def printed() -> list[str]:
        return [line.strip() for line in provider.log.read_text().splitlines()[start:]]

    if step.lines:
        eventually(f"the provider prints {step.lines}", lambda: set(printed()) >= set(step.lines))
        # A call that times out on a busy machine is sent again.
        errors = instance.log.read_text().replace("request failed: no rows", "")
        lines = set(printed()) if "failed" in errors or "incomplete" in errors else printed()
        assert sorted(lines) == sorted(step.lines), lines
    if "ctrl_c" in step.source:
        instance.child.terminate()
        assert instance.child.wait(PATIENCE) == 0
    instance.kill()
    # A reader takes longer to restart the service than a killed job's key lasts.
    shop.redis("FLUSHALL")


def race(shop: Shop, held: str, first: tuple[str, str], second: tuple[str, str]) -> list[Reply]:
    """Sends a request to a second instance while the first awaits the provider, and returns both replies."""
    provider, one, other = shop.provider, shop.start_and_sweep(), shop.start_and_sweep()
    provider.held = held
    replies = [shop.send([one], *first)]
    eventually("the provider is called", lambda: provider.count(held))
    with shop.monitor() as has_executed:
        replies.append(shop.send([other], *second))
        # A call that finds a key held reads its remaining time.
        waits = '"PTTL" "lock:(order|stock):'
        eventually("the second request waits or overlaps", lambda: provider.overlaps or has_executed(waits))
    provider.resume.set()
    return [reply.result() for reply in replies]


def cancellation_waits_for_a_payment(shop: Shop) -> None:
    replies = race(shop, "/charges", ("/orders/1/pay", ""), ("/orders/1/cancel", ""))
    require(not shop.provider.overlaps, "a charge in flight was sent again")
    assert replies[1] == (200, "cancelled"), replies
    assert_money_is_right(shop)


def cancellation_waits_for_a_pick(shop: Shop) -> None:
    replies = race(shop, "/picks", ("/orders/4", "[1]"), ("/orders/4/cancel", ""))
    require(not shop.provider.overlaps, "a pick in flight was sent again")
    assert replies[1] == (200, "cancelled"), replies
    assert shop.provider.stock[1] == 1


def last_unit_is_sold_once(shop: Shop) -> None:
    replies = race(shop, "/stock", ("/orders/4", "[1]"), ("/orders/5", "[1]"))
    require(shop.provider.stock[1] == 0, "the last unit was sold twice")
    require(not shop.provider.overlaps, "two carts read the stock together")
    assert sorted(replies) == [(200, "open"), (422, "sold out")], replies


def one_instance_sends_the_mail(shop: Shop) -> None:
    provider = shop.provider
    provider.held = "/mail"
    # Enough orders that the first run continues even if its calls time out.
    shop.add_orders(37, needs_reminder=True)
    shop.start()
    eventually("the job starts", lambda: provider.count("/mail"))
    with shop.monitor() as has_executed:
        shop.start()
        eventually("the second instance tries", lambda: provider.overlaps or has_executed(TRIES_THE_JOB))
    provider.resume.set()
    require(not provider.overlaps, "two instances sent the mail")
    eventually("each order has its mail", lambda: len(provider.effects["mail"]) == 40)
    require(not provider.overlaps, "two instances sent the mail")


# The test that must fail without each function's attribute.
NEEDS_ITS_LOCK = {
    "pay": cancellation_waits_for_a_payment,
    "cancel": cancellation_waits_for_a_payment,
    "reserve": last_unit_is_sold_once,
    "resume": cancellation_waits_for_a_pick,
    "remind_all": one_instance_sends_the_mail,
}


def main() -> None:
    *steps, with_test = guide_page.steps()
    mutants = guide_page.without_each_attribute(steps[-1].source)
    assert mutants.keys() == NEEDS_ITS_LOCK.keys(), list(mutants)
    assert len(steps[1].source.splitlines()) <= 40
    sources = {step.name: step.source for step in steps} | {"provider": guide_page.provider()}
    programs = build(sources | {f"without_{name}": source for name, source in mutants.items()})
    output = cargo("test", write(with_test.name, with_test.source))
    assert "1 passed" in output, output

    with open_shop(programs["provider"]) as shop:
        provider = shop.start()
        shop.environment["PROVIDER_URL"] = f"http://{provider.address}"
        for step in steps:
            if "axum" in step.source:
                follow(shop, step, programs[step.name], provider)
            else:
                assert run(programs[step.name]).splitlines() == step.lines, step.name
            print(f"{step.name} gives the guide's output")

    for test in dict.fromkeys(NEEDS_ITS_LOCK.values()):
        run_test(test, programs[steps[-1].name])
    for name, test in NEEDS_ITS_LOCK.items():
        try:
            run_test(test, programs[f"without_{name}"])
        except Violation as violation:
            print(f"without the attribute of {name}, {violation}")
        else:
            raise AssertionError(f"{name} does not need its attribute")


if __name__ == "__main__":
    main()
