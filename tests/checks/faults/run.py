#!/usr/bin/env python3
"""Checks that the tests catch each fault in faults.toml. Needs Python 3.11.

The faults are applied one at a time to a copy of the checkout. The copy has its own build
directory, because cargo would take its artifacts for those of the checkout.
"""

import argparse
import fcntl
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import time
import tomllib
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
SOURCE = Path("lock-runtime/src")
SUITES = ("unit", "lock")
# The Cargo target of the suite `unit`. The suite `lock` has a target for each area.
UNIT_TARGET = "lock_runtime"
# Speeds up the rebuilds, and leaves the profile of the dependencies as it is.
NO_DEBUG_INFO = [
    f"--config=profile.dev.package.{name}.debug=false" for name in ("lock-runtime", "tests", "lock-tests", "lifecycle-tests")
]
BUILD_ONLY = ["--no-run", "--message-format=json-render-diagnostics"]
# As in tests/run.sh, five tests share a core. Eight fit within 1,024 open files.
TEST_THREADS = min(5 * (os.cpu_count() or 1), 8)
TEST_SECONDS = 300
# A test can fail once because the machine is busy, so a fault counts as caught only if the failure repeats.
RUNS_WITH_FAULT = 2


class CheckError(Exception):
    """A reason why the check fails."""


@dataclass(frozen=True)
class Fault:
    """An entry of faults.toml, which describes the fields."""

    name: str
    guarantee: int
    file: str
    old: str
    new: str
    suite: str
    tests: list[str]

    def faulty_source(self, root: Path) -> str:
        path = root / SOURCE / self.file
        text = path.read_text(encoding="utf-8") if path.is_file() else ""
        if (count := text.count(self.old)) != 1:
            raise CheckError(f"{self.name} no longer applies: its text occurs {count} times in {self.file}")
        return text.replace(self.old, self.new)


@dataclass(frozen=True)
class Program:
    """The compiled tests of one Cargo target."""

    path: str
    package_folder: Path


def tests_by_target(faults: list[Fault]) -> dict[str, set[str]]:
    """In the suite `lock`, the first segment of a test's name is its target, and the rest is its name there."""
    targets: dict[str, set[str]] = {}
    for fault in faults:
        for test in fault.tests:
            target, _, name = test.partition("::") if fault.suite == "lock" else (UNIT_TARGET, "", test)
            targets.setdefault(target, set()).add(name)
    return targets


def build_command(target: str) -> list[str]:
    # `tests/run.sh --lib` would also rebuild every library that depends on the runtime.
    if target == UNIT_TARGET:
        return ["cargo", "test", "--locked", "-p", "lock-runtime", "--lib"]
    return ["tests/run.sh", "--test", target]


def programs_in(output: str) -> dict[str, Program]:
    """Returns the test program of each target that cargo's JSON messages name."""
    messages = [json.loads(line) for line in output.splitlines() if line.startswith('{"reason"')]
    return {
        it["target"]["name"]: Program(it["executable"], Path(it["manifest_path"]).parent)
        for it in messages
        if it.get("executable") and it["profile"]["test"]
    }


class Copy:
    """A copy of the checkout, which is kept between runs for incremental builds."""

    def __init__(self) -> None:
        metadata = json.loads(read_output("cargo", "metadata", "--no-deps", "--format-version=1", "--locked"))
        target = Path(metadata["target_directory"])
        self.root = target / "faults/source"
        self.build = target / "faults/target"
        self.root.mkdir(parents=True, exist_ok=True)
        # Concurrent runs would see each other's faults.
        self.lock = (target / "faults/lock").open("w")
        fcntl.flock(self.lock, fcntl.LOCK_EX)
        if not self.build.exists():
            self.copy_dependencies(target, Path(metadata.get("build_directory", target)))
        self.update()

    def copy_dependencies(self, target: Path, build: Path) -> None:
        """Copies what the checkout has installed and compiled, in whichever layout cargo has used."""
        if (target / "languages").is_dir():
            shutil.copytree(target / "languages", self.build / "languages", symlinks=True)
        if (build / "debug").is_dir():
            shutil.copytree(build / "debug", self.build / "debug", symlinks=True, ignore=not_reusable)

    def update(self) -> None:
        """Writes only the files that differ, including one that an interrupted run left faulty."""
        listing = read_output("git", "ls-files", "-z", "--cached", "--others", "--exclude-standard")
        names = {Path(name) for name in listing.split("\0") if (ROOT / name).is_file()}
        for path in self.root.rglob("*"):
            if path.is_file() and path.relative_to(self.root) not in names:
                path.unlink()
        for name in names:
            path = self.root / name
            if not path.exists() or path.read_bytes() != (ROOT / name).read_bytes():
                path.parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(ROOT / name, path)

    def run(self, command: list[str], folder: Path, seconds: int | None = None) -> tuple[int, str]:
        settings = {
            "CARGO_TARGET_DIR": str(self.build),
            "CARGO_BUILD_BUILD_DIR": str(self.build),
            "CARGO_INCREMENTAL": "1",
            "RUST_BACKTRACE": "0",
            "RUST_TEST_THREADS": os.environ.get("RUST_TEST_THREADS", str(TEST_THREADS)),
        }
        with subprocess.Popen(
            command,
            cwd=folder,
            env=os.environ | settings,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            errors="replace",
            start_new_session=True,
        ) as process:
            try:
                output, _ = process.communicate(timeout=seconds)
            except subprocess.TimeoutExpired:
                raise CheckError(f"the tests did not finish within {seconds} s") from None
            finally:
                if process.poll() is None:
                    os.killpg(process.pid, signal.SIGKILL)
        return process.returncode, output

    def expect(self, result: str, target: str, tests: list[str], runs: int = 1) -> None:
        """Fails unless each test exists and has this result in every run."""
        status, output = self.run([*build_command(target), *NO_DEBUG_INFO, *BUILD_ONLY], self.root)
        if status != 0:
            diagnostics = [line for line in output.splitlines() if not line.startswith('{"reason"')]
            raise CheckError("\n".join(["the code does not compile", *diagnostics]))
        # Runs without cargo, which would check the whole build again each time.
        program = programs_in(output)[target]
        for run in range(runs):
            _, output = self.run([program.path, "--exact", *tests], program.package_folder, TEST_SECONDS)
            results = dict(re.findall(r"^test (\S+) \.\.\. (\w+)", output, re.MULTILINE))
            wrong = [f"  {test}: {results.get(test, 'not run')}" for test in tests if results.get(test) != result]
            if wrong:
                title = f"these tests should have the result `{result}` in run {run + 1} of {runs}:"
                raise CheckError("\n".join([title, *wrong, output]))

    def catches(self, fault: Fault) -> bool:
        began = time.monotonic()
        path = self.root / SOURCE / fault.file
        original = path.read_bytes()
        title = f"{fault.name} (guarantee {fault.guarantee})"
        try:
            path.write_text(fault.faulty_source(self.root), encoding="utf-8")
            for target, tests in tests_by_target([fault]).items():
                self.expect("FAILED", target, sorted(tests), RUNS_WITH_FAULT)
        except CheckError as error:
            print(f"NOT CAUGHT {title}: {error}", flush=True)
            return False
        finally:
            path.write_bytes(original)
        print(f"caught {title}, {time.monotonic() - began:.0f} s", flush=True)
        return True


def read_output(*command: str) -> str:
    return subprocess.check_output(command, cwd=ROOT, text=True)


def not_reusable(folder: str, names: list[str]) -> list[str]:
    """Returns the checkout's programs and incremental data, which are large. Build scripts are reused."""

    def is_program(path: Path) -> bool:
        return path.is_file() and not path.suffix and os.access(path, os.X_OK) and not path.name.startswith("build")

    return [name for name in names if name == "incremental" or is_program(Path(folder, name))]


def check_tests_exist(faults: list[Fault]) -> None:
    """Lists the tests of the checkout. It builds them as .ci/run does, so that nothing is compiled twice there."""
    programs = programs_in(read_output("tests/run.sh", "--exclude", "model", *BUILD_ONLY))
    missing: list[str] = []
    for target, tests in tests_by_target(faults).items():
        listed = read_output(programs[target].path, "--list").splitlines() if target in programs else []
        missing += [f"  {target}: {test}" for test in sorted(tests) if f"{test}: test" not in listed]
    if missing:
        raise CheckError("\n".join(["these tests do not exist:", *missing]))


def load_faults(names: list[str]) -> list[Fault]:
    entries = tomllib.loads(Path(__file__).with_name("faults.toml").read_text(encoding="utf-8"))
    if unknown := set(names) - set(entries):
        raise CheckError(f"unknown faults: {', '.join(sorted(unknown))}")
    faults = [Fault(name, **entries[name]) for name in names or entries]
    for fault in faults:
        if fault.suite not in SUITES or not fault.tests:
            raise CheckError(f"{fault.name} needs a suite ({' or '.join(SUITES)}) and at least one test")
        fault.faulty_source(ROOT)
    return faults


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", metavar="FAULT", help="the faults to apply (default: all)")
    parser.add_argument("--check", action="store_true", help="only check that the faults apply and that their tests exist")
    options = parser.parse_args()
    faults = load_faults(options.names)
    if options.check:
        print(f"{len(faults)} faults apply", flush=True)
        check_tests_exist(faults)
        print("their tests exist")
        return
    copy = Copy()
    for target, tests in tests_by_target(faults).items():
        print(f"running {len(tests)} tests of the target `{target}` without a fault", flush=True)
        copy.expect("ok", target, sorted(tests))
    missed = [fault.name for fault in faults if not copy.catches(fault)]
    print(f"{len(faults) - len(missed)} of {len(faults)} faults caught")
    if missed:
        raise CheckError(f"not caught: {' '.join(missed)}")


if __name__ == "__main__":
    # Unwinds, so that cargo and the tests end too.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        main()
    except CheckError as failure:
        sys.exit(f"error: {failure}")
