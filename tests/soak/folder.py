"""The soak of a folder: processes that share it are killed, frozen, interrupted and re-entered; it fills up, and moves.

The models are those of a node's soak (``workers.py``): each worker knows what its keys may hold. Its operations are done by a
process of its own, whose end leaves at most one of them in doubt.
"""

import contextlib
import json
import os
import random
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from time import monotonic
from typing import Any

from django_keyspace.exceptions import TransportError, UnknownOutcome
from django_keyspace.store.records.record import Flag, ValueType, payload_of

from .child import INNER, receive, send
from .workers import Broken, Worker, blocking_thread, check_counters

FAULTS = ("kill", "freeze", "interrupt", "reenter", "fill", "move")
_WEIGHTS = (4, 2, 4, 4, 3, 1)
_ANSWER_S = 20.0
_ROOT = Path(__file__).resolve().parents[2]


class Process:
    """A child process that does operations on the folder; started again when it has been killed."""

    def __init__(self, folder: Callable[[], Path]) -> None:
        self.lock = threading.Lock()  # held for one operation, and while the folder moves
        self.inner = 0  # writes of signal handlers that are known to be done
        self._folder = folder
        self._inner_now = 0
        self._process: subprocess.Popen[bytes] | None = None
        self._is_ready = False  # it has its signal handlers

    def start(self) -> None:
        """Start it, unless it runs."""
        if self._process is None:
            command = [sys.executable, "-m", "tests.soak.child", str(self._folder())]
            self._is_ready = False
            self._process = subprocess.Popen(command, cwd=_ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            self._is_ready = self._receive()[0] == "ready"

    def end(self) -> None:
        """Let it end normally."""
        process, self._process = self._process, None
        if process is not None:
            process.communicate(timeout=_ANSWER_S)
            self.inner, self._inner_now = self.inner + self._inner_now, 0

    def signal(self, number: int) -> None:
        """Send it a signal, if it runs."""
        process = self._process
        if process is not None and (self._is_ready or number == signal.SIGKILL):
            process.send_signal(number)

    def call(self, *call: Any) -> Any:
        """Do an operation. Raises UnknownOutcome, and TransportError if nothing was changed."""
        with self.lock:
            while self._process is None:  # it may be killed before it is ready
                self.start()
            assert self._process is not None and self._process.stdin is not None
            try:
                send(self._process.stdin.fileno(), call)
            except OSError:
                pass  # it was killed
            word, result = self._receive()
        if word == "ok":
            return result
        if word in ("killed", "interrupted"):
            raise UnknownOutcome(word)
        if not result.startswith(("LockTimeout", "NoSpace")):
            raise Broken(f"{call[0]}: {result}")
        raise TransportError(result)

    def _receive(self) -> tuple[str, Any]:
        process = self._process
        assert process is not None and process.stdout is not None
        watchdog = threading.Timer(_ANSWER_S, process.send_signal, [signal.SIGABRT])
        watchdog.start()
        try:
            word, result, self._inner_now = receive(process.stdout.fileno())
        except EOFError:
            self._process = None
            code = process.wait()
            process.communicate()
            self.inner, self._inner_now = self.inner + self._inner_now, 0
            if code != -signal.SIGKILL:
                raise Broken(f"A process ended by itself, with code {code}.") from None
            return "killed", None
        finally:
            watchdog.cancel()
        return word, result


@dataclass
class FolderReport:
    """What a soak of a folder has seen."""

    seconds: float = 0.0
    done: Counter[str] = field(default_factory=Counter)
    faults: Counter[str] = field(default_factory=Counter)
    inner: int = 0

    def lines(self) -> list[str]:
        """The report as readable lines."""
        faults = ", ".join(f"{name} {self.faults[name]}" for name in FAULTS)
        return [f"{sum(self.done.values()):,} operations in {self.seconds:.0f} s: {dict(self.done)}", faults]


class FolderSoak:
    """One run.

    Arguments:
        seed: of all choices. What comes of them depends on the machine's timing as well.
        parent: where the folder lies.
        processes: how many share it.
    """

    def __init__(self, seed: int, parent: Path, processes: int = 4) -> None:
        self.report = FolderReport()
        self._choices = random.Random(seed)
        self._parent = parent
        self._places = 0
        self._processes = [Process(self._folder) for _ in range(processes)]
        self._stop = threading.Event()
        self._workers = [
            Worker(number, process.call, self._choices.getrandbits(32), lambda: self._stop.wait(0.01))
            for number, process in enumerate(self._processes)
        ]

    def _folder(self) -> Path:
        return self._parent / f"store{self._places}"

    def run(self, seconds: float, say: Callable[[str], None]) -> FolderReport:
        """Run it.

        Raises:
            Broken: a write is missing or was done twice, a process ended or was stuck, or an error says anything but that the
                lock was held or the store full.
        """
        began_s, failures = monotonic(), []
        threads = [blocking_thread(worker, self._stop, failures) for worker in self._workers]
        for thread in threads:
            thread.start()
        try:
            while monotonic() - began_s < seconds and not self._stop.wait(self._choices.uniform(0.02, 0.3)):
                (fault,) = self._choices.choices(FAULTS, _WEIGHTS)
                getattr(self, f"_{fault}")()
                self.report.faults[fault] += 1
                say(f"{monotonic() - began_s:6.0f} s  {fault}")
        finally:
            self._stop.set()
            for thread in threads:
                thread.join()
            try:
                if not failures:
                    self._check()
            finally:
                for process in self._processes:
                    process.end()
        if failures:
            raise failures[0]
        self.report.seconds = monotonic() - began_s
        self.report.done = sum((worker.done for worker in self._workers), Counter())
        return self.report

    def _check(self) -> None:
        for process in self._processes:
            with contextlib.suppress(UnknownOutcome):  # the last fault may have met a process that had nothing to do
                process.call("get", 0, INNER)
        for worker in self._workers:
            for key in list(worker.possible):
                worker.do_get_of(key)
            worker.do_list()
        call = self._processes[0].call
        check_counters(self._workers, call)
        record = call("get", 0, INNER)
        self.report.inner = 0 if record is None else int(payload_of(record))
        known = sum(process.inner + process._inner_now for process in self._processes)
        if self.report.inner < known:
            raise Broken(f"Signal handlers have written {known} times, and {self.report.inner} are there.")

    # ------------------------------------------------------------------------------------------------ faults

    def _one(self) -> Process:
        return self._choices.choice(self._processes)

    def _kill(self) -> None:
        self._one().signal(signal.SIGKILL)

    def _freeze(self) -> None:
        process = self._one()
        process.signal(signal.SIGSTOP)
        time.sleep(self._choices.uniform(0.05, 0.5))
        process.signal(signal.SIGCONT)

    def _interrupt(self) -> None:
        self._burst(signal.SIGUSR2)

    def _reenter(self) -> None:
        self._burst(signal.SIGUSR1)

    def _burst(self, number: int) -> None:
        process = self._one()
        for _ in range(self._choices.randrange(1, 60)):
            process.signal(number)
            time.sleep(self._choices.uniform(0, 0.002))

    def _fill(self) -> None:
        """Write more than the store may hold, of what may be evicted."""
        for number in range(self._choices.randrange(50, 500)):
            value = (int(ValueType.BYTES), int(Flag.EVICTABLE), bytes(40_000))
            try:
                self._processes[0].call("set", 0, b"fill:%d" % number, value, None, "always")
            except UnknownOutcome, TransportError:
                return

    def _move(self) -> None:
        """Let all processes end, and go on with the folder on what looks like another machine."""
        for process in self._processes:
            process.lock.acquire()
        try:
            for process in self._processes:
                process.end()
            before = self._folder()
            if before.exists():
                self._places += 1
                shutil.copytree(before, self._folder())
                shutil.rmtree(before)
                state = self._folder() / "keyspace.json"
                state.write_text(json.dumps({**json.loads(state.read_text()), "boot_id": os.urandom(8).hex()}))
        finally:
            for process in self._processes:
                process.lock.release()
