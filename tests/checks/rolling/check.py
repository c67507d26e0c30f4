"""Checks that processes of the latest release and of the working tree exclude each other and make progress.

Run it with tests/checks/rolling.sh, which builds the workers. The checks never rely on a lease that a worker reports:
a body counts as running from its "started" line until this script tells it to finish.
"""

import itertools
import os
import queue
import signal
import socket
import subprocess
import tempfile
import threading
import time
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

# Seconds. Only a hang reaches this limit. It is shorter than the workers' ttl of 60 s, so a lock that is never
# released fails a test instead of expiring.
PATIENCE = 30
# The retention periods and the renewed ttl in worker.rs, in seconds.
RETENTION = 2
RENEWED_TTL = 2
# Under contention, every caller must acquire the lock this many times while all the others keep competing.
ROUNDS = 20


def wait_until(description, condition):
    deadline = time.monotonic() + PATIENCE
    while not condition():
        if time.monotonic() > deadline:
            raise AssertionError(f"timed out waiting until {description}")
        time.sleep(0.005)


class Server:
    """A Redis server on a free loopback port."""

    def __init__(self, directory):
        with socket.socket() as probe:
            probe.bind(("127.0.0.1", 0))
            self.port = str(probe.getsockname()[1])
        options = ["--bind", "127.0.0.1", "--port", self.port, "--dir", directory, "--save", ""]
        self.process = subprocess.Popen(["redis-server", *options], stdout=subprocess.DEVNULL)

    def is_ready(self):
        # The process id shows that no other server took the port in the meantime.
        return f"process_id:{self.process.pid}" in self.command("INFO", "server").split()

    def command(self, *words):
        command = ["redis-cli", "-h", "127.0.0.1", "-p", self.port, *words]
        return subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE, check=False).stdout.strip()

    def stop(self):
        self.process.kill()
        self.process.wait()


class Worker:
    """A process that runs worker.rs with one version of the library."""

    def __init__(self, version, server):
        self.version = version
        self.ids = itertools.count()
        self.replies = {}
        self.writing = threading.Lock()
        program = Path(os.environ["ROLLING_WORKERS"]) / f"rolling-worker-{version}"
        command = [program, f"redis://127.0.0.1:{server.port}"]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.reader = threading.Thread(target=self.read)
        self.reader.start()

    def read(self):
        for line in self.process.stdout:
            call_id, *reply = line.split()
            self.replies[int(call_id)].put(reply)

    def send(self, line):
        with self.writing:
            print(line, file=self.process.stdin, flush=True)

    def call(self, mode, keys, wait=0):
        call_id = next(self.ids)
        self.replies[call_id] = queue.Queue()
        self.send(f"{call_id} call {mode} {keys} {int(wait * 1000)}")
        return Call(self, call_id, f"{mode} call of {self.version} on {keys}")

    def stop(self):
        self.process.kill()
        self.reader.join()
        self.process.communicate()


class Call:
    """One call of a locked function."""

    def __init__(self, worker, call_id, name):
        self.worker, self.id, self.name = worker, call_id, name
        self.fence = None

    def expect(self, expected):
        try:
            reply = self.worker.replies[self.id].get(timeout=PATIENCE + 5)
        except queue.Empty:
            reply = ["nothing"]
        if reply[0] != expected:
            raise AssertionError(f"{self.name}: expected {expected}, got {' '.join(reply)}")
        return reply[1:]

    def starts(self):
        if fence := self.expect("started"):
            self.fence = int(fence[0])
        return self

    def is_busy(self):
        self.expect("busy")

    def keeps_waiting(self, seconds: float) -> None:
        try:
            reply = self.worker.replies[self.id].get(timeout=seconds)
        except queue.Empty:
            return
        raise AssertionError(f"{self.name}: expected it to wait, got {' '.join(reply)}")

    def finish(self):
        self.worker.send(f"{self.id} finish")
        self.expect("ok")


def may_run_together(modes):
    """Returns whether bodies with these modes may hold the same key concurrently."""
    return len(modes) == 1 or set(modes) == {"shared"} or modes == ["permits"] * 2


def serve(waiters: list[Call]) -> list[int]:
    """Finishes each waiter as soon as it starts, and returns their indexes in start order."""
    order: list[int] = []

    def run(index: int) -> None:
        waiters[index].starts()
        order.append(index)
        waiters[index].finish()

    with ThreadPoolExecutor(len(waiters)) as pool:
        list(pool.map(run, range(len(waiters))))
    return order


class RollingDeployment(unittest.TestCase):
    """Each test runs in both directions."""

    def setUp(self):
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.server = Server(directory.name)
        self.addCleanup(self.server.stop)
        wait_until("Redis is ready", self.server.is_ready)
        self.old, self.new = self.start("released"), self.start("current")
        self.directions = [(self.old, self.new), (self.new, self.old)]

    def start(self, version):
        worker = Worker(version, self.server)
        self.addCleanup(worker.stop)
        return worker

    def queue_up(self, worker: Worker, mode: str, keys: str = "a") -> Call:
        """Starts a call that must wait for the key `a`. Returns once it is queued, unless it has several keys."""
        length = self.entries("a", keys=1)
        call = worker.call(mode, keys, wait=PATIENCE)
        if mode != "several":
            wait_until(f"the {call.name} is queued", lambda: self.entries("a", keys=1) > length)
        return call

    def entries(self, key: str, keys: int) -> int:
        """Returns how many calls with this number of keys are in the queue of `key`."""
        queued = self.server.command("LRANGE", f"queue:{{lock:{key}}}", "0", "-1")
        return sum(entry.endswith(f" {keys}") for entry in queued.splitlines())

    def overdue_call(self, worker: Worker) -> Call:
        """Starts a call for `a` and `b`, and returns once it is queued for `a`."""
        call = worker.call("several", "a,b", wait=PATIENCE)
        wait_until(f"the {call.name} is queued", lambda: self.entries("a", keys=2) == 1)
        return call

    def start_each(self, *workers: Worker) -> list[Worker]:
        """Starts one more process with the version of each worker, because a process has only one queue entry."""
        return [self.start(worker.version) for worker in workers]

    def test_conflicting_modes_exclude_each_other(self):
        modes = ["plain", "fenced", "shared", "permits", "several", "renew"]
        for (holder, other), held in itertools.product(self.directions, modes):
            call = holder.call(held, "a").starts()
            for wanted in [*modes, "hold_at_least", "hold_after_ok"]:
                if not {held, wanted} <= {"shared", "permits"}:
                    other.call(wanted, "a").is_busy()
            call.finish()

    def test_a_waiter_gets_the_lock_after_the_release(self):
        for (holder, other), mode in itertools.product(self.directions, ["plain", "fenced", "several", "shared"]):
            call = holder.call("plain", "a").starts()
            other.call(mode, "a", wait=0.1).is_busy()
            waiter = other.call(mode, "a", wait=PATIENCE)
            call.finish()
            waiter.starts()
            holder.call("plain", "a").is_busy()
            waiter.finish()

    def test_a_queued_waiter_keeps_the_lock_beyond_the_reservation(self):
        for holder, other in self.directions:
            call = holder.call("plain", "a").starts()
            waiter = self.queue_up(other, "plain")
            call.finish()
            waiter.starts()
            holder.call("plain", "a", wait=1.5).is_busy()
            waiter.finish()

    def test_readers_share_a_key_and_the_last_one_admits_a_writer(self):
        for first, second in self.directions:
            readers = [worker.call("shared", "a").starts() for worker in (first, second)]
            readers[0].finish()
            first.call("plain", "a").is_busy()
            writer = first.call("plain", "a", wait=PATIENCE)
            readers[1].finish()
            writer.starts().finish()

    def test_permits_are_counted_across_versions(self):
        for first, second in self.directions:
            holders = [worker.call("permits", "a").starts() for worker in (first, second)]
            for worker in (first, second):
                worker.call("permits", "a").is_busy()
            waiter = second.call("permits", "a", wait=PATIENCE)
            holders[0].finish()
            waiter.starts().finish()
            holders[1].finish()

    def test_several_keys_are_acquired_all_or_none(self):
        for holder, other in self.directions:
            call = holder.call("several", "a,b").starts()
            other.call("plain", "a").is_busy()
            other.call("several", "c,b").is_busy()
            holder.call("plain", "c").starts().finish()
            waiter = other.call("several", "c,b", wait=PATIENCE)
            call.finish()
            waiter.starts().finish()

    def test_waiters_of_both_versions_are_served_from_one_queue(self) -> None:
        for holder, other in self.directions:
            workers = self.start_each(other, holder, other, holder)
            for mode in ["plain", "fenced", "renew", "shared", "permits", "several"]:
                keys = "b,a" if mode == "several" else "a"
                requests = [(mode, keys), ("plain", "a"), ("plain", "a"), (mode, keys)]
                call = holder.call("plain", "a").starts()
                waiters = [self.queue_up(worker, *request) for worker, request in zip(workers, requests, strict=True)]
                call.finish()
                served = serve(waiters)
                # Multi-key waiters have no order.
                if mode != "several":
                    self.assertEqual(served, [0, 1, 2, 3], f"{mode} waiters behind a holder of {holder.version}")

    def test_waiting_readers_and_permits_of_both_versions_enter_together(self) -> None:
        for holder, other in self.directions:
            workers = self.start_each(other, holder)
            for mode in ["shared", "permits"]:
                call = holder.call("plain", "a").starts()
                waiters = [self.queue_up(worker, mode) for worker in workers]
                call.finish()
                for waiter in waiters:
                    waiter.starts()
                for waiter in waiters:
                    waiter.finish()

    def test_a_waiting_writer_holds_back_readers_of_the_other_version(self) -> None:
        for first, second in self.directions:
            writer_process, reader_process = self.start_each(second, first)
            reading = first.call("shared", "a").starts()
            writer = self.queue_up(writer_process, "plain")
            reader_process.call("shared", "a").is_busy()
            reader = self.queue_up(reader_process, "shared")
            reading.finish()
            self.assertEqual(serve([writer, reader]), [0, 1])

    def test_a_killed_waiter_does_not_block_the_other_version(self) -> None:
        for (holder, other), mode in itertools.product(self.directions, ["plain", "shared", "several"]):
            killed, survivor = self.start_each(other, holder)
            call = holder.call("plain", "a").starts()
            self.queue_up(killed, mode, "b,a" if mode == "several" else "a")
            waiter = self.queue_up(survivor, "plain")
            killed.process.kill()
            call.finish()
            waiter.starts().finish()

    def test_a_multi_key_waiter_is_handed_keys_by_both_versions(self) -> None:
        for first, second in self.directions:
            for worker in self.start_each(first, second):
                holders = [first.call("plain", "a").starts(), second.call("plain", "b").starts()]
                waiter = worker.call("several", "a,b", wait=PATIENCE)
                for call in holders:
                    # Leave time for the turn on one key to fail because the other key is still held.
                    waiter.keeps_waiting(0.2)
                    call.finish()
                waiter.starts().finish()

    def test_an_overdue_call_keeps_its_turn_among_callers_of_the_other_version(self) -> None:
        (reader_process,) = self.start_each(self.old)
        reading = self.old.call("shared", "a").starts()
        overdue = self.overdue_call(self.new)
        reader_process.call("shared", "a").is_busy()
        reader_process.call("plain", "b").starts().finish()
        reader = self.queue_up(reader_process, "shared")
        reading.finish()
        self.assertEqual(serve([overdue, reader]), [0, 1])

    def test_a_killed_overdue_call_does_not_block_the_other_version(self) -> None:
        (reader_process,) = self.start_each(self.old)
        reading = self.old.call("shared", "a").starts()
        self.overdue_call(self.new)
        reader = self.queue_up(reader_process, "shared")
        self.new.process.kill()
        reader.starts().finish()
        reading.finish()

    def backlog(self, worker: Worker, mode: str, wait: float, waited: float) -> list[Call]:
        """Returns three calls of one process, of which the first has just begun a turn."""
        holder = worker.call(mode, "a").starts()
        calls = []
        for _ in range(3):
            calls.append(worker.call(mode, "a", wait=wait))
            calls[-1].keeps_waiting(waited / 3)
        holder.finish()
        return calls

    def test_a_waiter_of_the_previous_release_limits_a_long_turn(self) -> None:
        first, second, third = self.backlog(self.new, "plain", wait=12, waited=4.8)
        first.starts()
        # A waiter with slack would leave the turn its full length.
        waiter = self.old.call("plain", "a", wait=0.99)
        wait_until(f"the {waiter.name} is queued", lambda: self.entries("a", keys=1) == 1)
        waiter.keeps_waiting(0.15)
        first.finish()
        self.assertEqual(serve([waiter, second, third])[0], 0)

    def test_a_process_that_stops_within_its_turn_does_not_block_the_other_version(self) -> None:
        for (holder, other), stop in itertools.product(self.directions, [signal.SIGKILL, signal.SIGSTOP]):
            (stopped,) = self.start_each(holder)
            first, second, third = self.backlog(stopped, "renew", wait=PATIENCE, waited=0.6)
            first.starts().finish()
            second.starts()
            waiter = self.queue_up(other, "plain")
            stopped.process.send_signal(stop)
            waiter.starts()
            if stop == signal.SIGSTOP:
                stopped.process.send_signal(signal.SIGCONT)
                second.finish()
                third.keeps_waiting(0.2)
            waiter.finish()
            if stop == signal.SIGSTOP:
                third.starts().finish()

    def test_retained_keys_are_honoured(self):
        for (holder, other), mode in itertools.product(self.directions, ["hold_at_least", "hold_after_ok"]):
            called = time.monotonic()
            call = holder.call(mode, "a").starts()
            # This caller already waits during the release, which must not hand the lock to it.
            waiter = other.call("plain", "a", wait=PATIENCE)
            self.start(other.version).call(mode, "a", wait=0.1).is_busy()
            call.finish()
            waiter.starts()
            # The 50 ms allow for rounding and clock drift.
            self.assertGreater(time.monotonic() - called, RETENTION - 0.05, call.name)
            waiter.finish()

    def test_a_renewed_lock_outlasts_its_ttl(self):
        for holder, other in self.directions:
            call = holder.call("renew", "a").starts()
            other.call("plain", "a", wait=RENEWED_TTL * 1.5).is_busy()
            call.finish()
            other.call("plain", "a").starts().finish()

    def test_contention_on_a_plain_lock(self):
        self.contend([("plain", "a"), ("plain", "a")])

    def test_contention_on_a_renewed_lock(self):
        self.contend([("renew", "a"), ("plain", "a")])

    def test_contention_keeps_fencing_tokens_increasing(self):
        fences = [call.fence for call in self.contend([("fenced", "a")])]
        self.assertNotIn(None, fences)
        self.assertEqual(fences, sorted(set(fences)))

    def test_contention_between_readers_and_writers(self):
        self.contend([("shared", "a"), ("plain", "a")])

    def test_contention_on_permits(self):
        self.contend([("permits", "a")])

    def test_contention_on_several_keys(self):
        self.contend([("several", "a,b"), ("several", "b,a")])

    def test_contention_between_permits_and_writers(self) -> None:
        self.contend([("permits", "a"), ("plain", "a")])

    def test_contention_between_multi_key_and_single_key_callers(self) -> None:
        self.contend([("several", "a,b"), ("plain", "b")])

    def test_contention_between_multi_key_callers_and_readers(self) -> None:
        self.contend([("several", "a,b"), ("shared", "b")])

    def test_contention_on_overlapping_key_sets(self) -> None:
        self.contend([("several", "a,b"), ("several", "b,c"), ("several", "c,a")])

    def contend(self, requests):
        """Repeats each (mode, keys) request in two processes of each version, and returns the calls in start order."""
        workers = [self.old, self.new, self.start("released"), self.start("current")]
        callers = [(worker, mode, keys) for worker in workers for mode, keys in requests]
        counts, running, calls = [0] * len(callers), [], []
        mutex, failed = threading.Lock(), threading.Event()

        def is_done() -> bool:
            return min(counts) >= ROUNDS

        def repeat(index):
            worker, mode, keys = callers[index]
            try:
                while not is_done() and not failed.is_set():
                    call = worker.call(mode, keys, wait=PATIENCE).starts()
                    with mutex:
                        running.append(mode)
                        calls.append(call)
                        together = list(running)
                    time.sleep(0.003)
                    with mutex:
                        running.remove(mode)
                    call.finish()
                    self.assertTrue(may_run_together(together), f"{call.name}: {together} ran concurrently")
                    counts[index] += 1
            finally:
                if not is_done():
                    failed.set()

        with ThreadPoolExecutor(len(callers)) as pool:
            list(pool.map(repeat, range(len(callers))))
        return calls


if __name__ == "__main__":
    unittest.main()
