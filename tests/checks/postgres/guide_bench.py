"""Compares the guide's service with the same service under a hand-written lock and without the layer.

Usage: guide_bench.py [PROFILE [PAIRS [SECONDS]]]

Each round starts one instance, with a new database and a new Redis server on a Unix socket. The clients of `load.rs`
then saturate the CPUs, which they share with all servers. The two services take turns, in alternating order.
The rounds are many and short, because the speed of a virtual CPU can change by half within a minute.
"""

import os
import re
import sys
from collections import Counter
from pathlib import Path

import guide_page
from guide_build import build
from guide_page import replace
from guide_servers import Process, open_shop, run

FOLDER = Path(__file__).parent
WARM_UP_SECONDS = "1"
ORDER = 'vec![format!("lock:order:{id}")]'
KEYS = {
    "pay": ORDER,
    "cancel": ORDER,
    "resume": ORDER,
    "reserve": 'cart.iter().map(|sku| format!("lock:stock:{sku}")).collect()',
    "remind_all": 'vec![format!("lock:job:remind:{day}")]',
}


def with_hand_written_lock(source: str) -> str:
    assert set(guide_page.ATTRIBUTE.findall(source)) == KEYS.keys()
    source = guide_page.ATTRIBUTE.sub("", source)
    for name, keys in KEYS.items():
        [body] = re.findall(rf"^async fn {name}\([^\n]*\n(.*?)^}}\n", source, re.S | re.M)
        source = replace(source, f"{{\n{body}}}", f"{{\nhand_written::with_lock({keys}, async {{\n{body}}}).await\n}}")
    for old, new in [
        ("use lock_runtime::{LockManager, set_global_manager};", f'#[path = "{FOLDER}/hand_written.rs"] mod hand_written;'),
        ("use lock_runtime::redis_lock;", ""),
        ("let locks = LockManager::from_env().await?;", "hand_written::connect().await?;"),
        ("set_global_manager(locks.clone())?;", ""),
        (".layer(locks.layer().finish_on_cancel())", ""),
        ("Ok(locks.shutdown(LIMIT).await?)", "Ok(())"),
    ]:
        source = replace(source, old, new)
    return source


def read_clocks(service: Process) -> Counter[str]:
    """Returns the CPU time of the service, and the total and the idle time of the machine, in clock ticks."""
    process = Path(f"/proc/{service.child.pid}/stat").read_text().rpartition(")")[2].split()
    machine = [int(it) for it in Path("/proc/stat").read_text().split()[1:9]]
    return Counter(service=int(process[11]) + int(process[12]), total=sum(machine), idle=machine[3] + machine[4])


def measure(program: Path, load: Path, seconds: str) -> Counter[str]:
    with open_shop(program) as shop:
        # With these rows and statistics, PostgreSQL uses its indexes from the start.
        shop.add_orders(10_000)
        shop.sql("UPDATE orders SET state = 'cancelled'")
        shop.sql("VACUUM ANALYZE orders")
        shop.environment["PROVIDER_URL"] = f"http://{shop.start(load).address}"
        service = shop.start_and_sweep()
        run(load, service.address, WARM_UP_SECONDS)
        before = read_clocks(service)
        completed, failed = map(int, run(load, service.address, seconds).split())
        assert completed, "no request got 200"
        return read_clocks(service) - before + Counter(completed=completed, failed=failed)


def describe(name: str, result: Counter[str]) -> str:
    microseconds = result["service"] / os.sysconf("SC_CLK_TCK") / result["completed"] * 1e6
    return (
        f"{name}: {result['completed']} requests completed and {result['failed']} failed; "
        f"{microseconds:.0f} µs of the service's CPU time each; CPUs {1 - result['idle'] / result['total']:.0%} busy"
    )


def main(profile: str = "release", pairs: str = "30", seconds: str = "3") -> None:
    service = guide_page.service()
    sources = {"attribute": service, "hand_written": with_hand_written_lock(service)}
    programs = build(sources | {"load": (FOLDER / "load.rs").read_text()}, profile)
    totals: dict[str, Counter[str]] = {name: Counter() for name in sources}
    ratios = []
    for pair in range(int(pairs)):
        results = {}
        for name in sorted(sources, reverse=pair % 2 == 1):
            results[name] = measure(programs[name], programs["load"], seconds)
            totals[name] += results[name]
            print(describe(f"pair {pair + 1}, {name}", results[name]), flush=True)
        ratios.append(results["attribute"]["completed"] / results["hand_written"]["completed"])
    for name, total in totals.items():
        print(describe(f"in total, {name}", total))
    ratio = totals["attribute"]["completed"] / totals["hand_written"]["completed"]
    print(f"attribute / hand-written lock: {ratio:.3f}, and {min(ratios):.3f} to {max(ratios):.3f} in single pairs")


if __name__ == "__main__":
    main(*sys.argv[1:])
