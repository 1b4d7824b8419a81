"""Decides whether a mutation of the runtime is noticed by its check.

A crash does not count. A mutation that no longer fits the code crashes, and so fails any test, however little that test proves.
"""

import io
import multiprocessing
import re
from collections.abc import Iterator
from contextlib import ExitStack, redirect_stderr, redirect_stdout
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

import pytest

from django_keyspace.node.etcd.driver import EtcdDriver
from django_keyspace.node.replication.driver import RaftDriver
from tests.mutate import drafts, early, etcd, leases, runtime, stepwise
from tests.mutate.runtime import RuntimeMutation, Search
from tests.mutate.tool import applied
from tests.sim.run import run_seed
from tests.sim.watch import UNEXPLAINED_STOP

ROOT = Path(__file__).parents[2]
MUTATIONS = {
    mutation.name: mutation
    for mutation in (*runtime.TABLE, *etcd.TABLE, *leases.TABLE, *early.TABLE, *drafts.TABLE, *stepwise.TABLE)
}
SEEDS = 200
"""The most seeds that a search tries. None is recorded, since changes to the package change what a seed does."""
REASON_LENGTH = 160


class Verdict(NamedTuple):
    """Whether a mutation was noticed, with what its check found or why that does not count."""

    is_noticed: bool
    reason: str


def verdict_on(mutation: RuntimeMutation, seeds: int = SEEDS) -> Verdict:
    """Run a mutation's check."""
    if isinstance(mutation.check, Search):
        return _search(mutation, mutation.check, seeds)
    # A named test needs its fixtures, and so a pytest session of its own.
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        return pool.apply(_run_named_test, (mutation,))


def _first_line(text: str) -> str:
    line, _, _ = text.strip().partition("\n")
    return line[:REASON_LENGTH]


def _describe(error: BaseException) -> str:
    return _first_line(f"{type(error).__name__}: {error}")


def _search(mutation: RuntimeMutation, search: Search, seeds: int) -> Verdict:
    """Look for a seed that violates a guarantee with the mutation, and passes without it."""
    reason = f"none of {seeds} seeds notices"
    for seed in range(seeds):
        with applied(mutation, "django_keyspace"):
            failure = run_seed(seed, search.profile, log=search.log).failure
        if not failure:
            continue
        violation = re.search(r"^tests\.sim\.world\.Violated: (.*)", failure, re.MULTILINE)
        if violation is None or UNEXPLAINED_STOP in failure:
            last_line = failure.strip().splitlines()[-1]
            reason = f"it only crashes, as in seed {seed}: {_first_line(last_line)}"
            continue
        if run_seed(seed, search.profile, log=search.log).failure:
            return Verdict(False, f"seed {seed} fails without the mutation")
        return Verdict(True, f"seed {seed}: {_first_line(violation[1])}")
    return Verdict(False, reason)


class _Trial:
    """A pytest plugin that runs all cases of a test without a mutation, and then with it."""

    def __init__(self, mutation: RuntimeMutation) -> None:
        self._mutation = mutation
        self._is_mutated = False
        self._intended_stops: set[type] = set()
        self._crashes: list[str] = []
        self.verdict: Verdict | None = None

    @pytest.fixture(autouse=True, scope="session", params=["original", "mutated"])
    def code(self, request: pytest.FixtureRequest) -> Iterator[None]:
        self._is_mutated = request.param == "mutated"
        with ExitStack() as stack:
            for driver in (RaftDriver, EtcdDriver):
                stack.enter_context(patch.object(driver, "fail", self._watched(driver.fail)))
            if self._is_mutated:
                stack.enter_context(applied(self._mutation, "django_keyspace"))
            yield

    def _watched(self, original: Any) -> Any:
        """Record the exceptions that nodes stop over. They never reach the test, which sees only that a node is gone."""

        def fail(driver: Any, error: BaseException) -> None:
            if not self._is_mutated:
                self._intended_stops.add(type(error))
            elif type(error) not in self._intended_stops:
                self._crashes.append(_describe(error))
            original(driver, error)

        return fail

    def pytest_runtest_makereport(self, call: pytest.CallInfo[None]) -> None:
        if call.excinfo is not None and self.verdict is None:
            self.verdict = self._judge(call.excinfo.value, call.when)

    def _judge(self, error: BaseException, phase: str) -> Verdict:
        if not self._is_mutated:
            return Verdict(False, f"the test does not pass without the mutation: {_describe(error)}")
        if self._crashes:
            return Verdict(False, f"it only crashes: {self._crashes[0]}")
        if phase != "call" or not isinstance(error, AssertionError | pytest.fail.Exception):
            return Verdict(False, f"it only crashes: {_describe(error)}")
        return Verdict(True, _describe(error))


def _run_named_test(mutation: RuntimeMutation) -> Verdict:
    trial = _Trial(mutation)
    # Without a timeout, which would look like a failed assertion.
    options = ["--exitfirst", "--quiet", "--tb=no", "--timeout=0", "-p", "no:cacheprovider"]
    output = io.StringIO()
    with redirect_stdout(output), redirect_stderr(output):
        code = pytest.main([*options, f"{ROOT}/{mutation.check}"], plugins=[trial])
    if trial.verdict is not None:
        return trial.verdict
    if code == pytest.ExitCode.OK:
        return Verdict(False, "the test passes with the mutation")
    return Verdict(False, f"the test did not run: {output.getvalue().strip()}")
