"""Runs the bank's workers, kills them and the leader, and checks the books at the end."""

import contextlib
import itertools
import json
import queue
import random
import subprocess
import sys
import threading
from collections import Counter, defaultdict
from collections.abc import Callable
from pathlib import Path
from time import monotonic
from typing import Any

from django_keyspace.testing import RunningCluster, running_cluster

from .books import DONE, FAILED, UNKNOWN, Violation, check_history, require
from .workers import LASTING_ROLES

_ROOT = Path(__file__).parents[3]
_KINDS = ("transfer", "async transfer", "update", "bulk_update", "bulk_create", "delete")
_BULK_KINDS = _KINDS[2:]
_ROUND = Counter({"transfer": 10, "async transfer": 10, "cancellation": 3, "audit": 9} | dict.fromkeys(_BULK_KINDS, 1))
"""What must succeed between two faults. So a write that starves beside the others fails the run."""
_ROUND_S_MAX = 120
_KILL_DELAY_S_MAX = 0.3


class Bank:
    """One run.

    Attributes:
        counts: the successful writes of each kind, and the audits, cancellations and kills.
    """

    def __init__(self, seed: int, alias: dict[str, Any], cluster: RunningCluster | None) -> None:
        self.counts: Counter[str] = Counter()
        self._chance = random.Random(seed)
        self._names = (f"{seed}.{number}" for number in itertools.count())
        self._alias = alias
        self._cluster = cluster
        self._workers: dict[str, tuple[subprocess.Popen[bytes], threading.Thread]] = {}
        self._reports: queue.SimpleQueue[list[Any]] = queue.SimpleQueue()
        self._outcomes: defaultdict[str, dict[str, str]] = defaultdict(dict)
        self._bulk_writes_begun = 0

    def run(self, rounds: int, seconds: float) -> None:
        """Run at least so many rounds, and at least so long. Raises Violation."""
        end_s = monotonic() + seconds
        self._run_job("open_accounts")
        try:
            for role in LASTING_ROLES:
                self._start(role)
            while self.counts["round"] < rounds or monotonic() < end_s:
                self._await_round()
                self._kill_during_bulk_write()
            self._await_round()
        finally:
            for role in list(self._workers):
                self._kill(role)
        while not self._reports.empty():
            self._record(*self._reports.get())
        check_history(json.loads(self._run_job("read_last_state")), self._outcomes)

    def _command(self, role: str) -> list[str]:
        return [sys.executable, "-m", f"{__package__}.workers", role, next(self._names), json.dumps(self._alias)]

    def _run_job(self, role: str) -> str:
        job = subprocess.run(self._command(role), cwd=_ROOT, capture_output=True, text=True, timeout=_ROUND_S_MAX)
        require(job.returncode == 0, f"{role} has failed: {job.stderr}")
        return job.stdout

    def _start(self, role: str) -> None:
        process = subprocess.Popen(self._command(role), cwd=_ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        listener = threading.Thread(target=self._listen, args=(process,), daemon=True)
        listener.start()
        self._workers[role] = process, listener

    def _listen(self, process: Any) -> None:
        for line in process.stdout:
            self._reports.put(json.loads(line))

    def _kill(self, role: str) -> None:
        process, listener = self._workers.pop(role)
        with process:
            process.kill()
            listener.join()

    def _record(self, subject: str, *details: str) -> None:
        if subject == "violation":
            raise Violation(*details)
        if subject == "event":
            self.counts.update(details)
            return
        kind, name, outcome = details
        if outcome == DONE:
            self.counts[kind] += 1
        if outcome == UNKNOWN and kind in _BULK_KINDS:
            self._bulk_writes_begun += 1
        # A deletion may be repeated, and a later failure says nothing about an earlier attempt.
        if kind == "delete" and outcome == FAILED:
            outcome = UNKNOWN
        self._outcomes[kind][name] = outcome

    def _record_until(self, condition: Callable[[], bool], timeout_s: float) -> bool:
        end_s = monotonic() + timeout_s
        while not condition() and monotonic() < end_s:
            with contextlib.suppress(queue.Empty):
                self._record(*self._reports.get(timeout=0.01))
        return condition()

    def _await_round(self) -> None:
        goal = self.counts + _ROUND
        has_progressed = self._record_until(lambda: self.counts >= goal, _ROUND_S_MAX)
        require(has_progressed, f"These are still missing after {_ROUND_S_MAX} seconds: {goal - self.counts}")
        self.counts["round"] += 1

    def _kill_during_bulk_write(self) -> None:
        """Kill the leader in every other round. In the rest, kill the bulk writer and one of the other workers."""
        leader = self._cluster.leader() if self._cluster and self.counts["round"] % 2 else None
        begun = self._bulk_writes_begun
        self._record_until(lambda: self._bulk_writes_begun > begun, _ROUND_S_MAX)
        self._record_until(lambda: False, self._chance.uniform(0, _KILL_DELAY_S_MAX))
        if leader is not None:
            leader.kill()
            self.counts["killed leader"] += 1
            leader.start()
            return
        for role in ("write_in_bulk", self._chance.choice(["transfer_in_threads", "transfer_in_tasks", "audit"])):
            self._kill(role)
            self.counts["killed worker"] += 1
            self._start(role)


def run_bank(seed: int, folder: Path, *, on_cluster: bool, rounds: int = 2, seconds: float = 0) -> Counter[str]:
    """Run the bank on a folder or on three nodes, and return what has happened how often. Raises Violation."""
    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(running_cluster(3, data=folder)) if on_cluster else None
        alias = {
            "BACKEND": "django_keyspace.backend.DurableCache",
            "LOCATION": cluster.location if cluster else str(folder / "store"),
            "OPTIONS": cluster.options if cluster else {},
        }
        bank = Bank(seed, alias, cluster)
        bank.run(rounds, seconds)
    return bank.counts
