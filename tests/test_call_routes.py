"""``docs/internals/design.md`` names the functions that a call really passes, and says how much a cache imports."""

import os
import pkgutil
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import NamedTuple

import pytest

from django_keyspace import kv
from django_keyspace._platform import IS_WINDOWS
from django_keyspace.backend import KeyspaceCache
from django_keyspace.testing import running_cluster
from tests.kv.transactions.shop import Ticket
from tests.support import call_tracer
from tests.support.doc_pages import ROOT, codes, read, table_rows
from tests.support.waiting import await_condition

CALLS: dict[str, Callable[[KeyspaceCache], object]] = {
    "incr": lambda cache: cache.incr("visits", default=0, timeout=None),
    "get_many": lambda cache: cache.get_many(["seat:a1", "seat:a2"]),
}
SEATS = {"seat:a1": "free", "seat:a2": "free"}


class Step(NamedTuple):
    process: str
    function: str
    file: str

    @property
    def call(self) -> str:
        """The step as the tracer notes it."""
        return f"{self.function} in {self.file}"


def route(name: str, setup: str) -> list[Step]:
    """Return the steps of the page's table for a call."""
    after_heading = read("docs/internals/design.md").partition(f"\n### `{name}` {setup}\n")[2]
    section = after_heading.partition("\n#")[0]
    rows = table_rows(section, "Process") or [["site", *cells] for cells in table_rows(section, "Function")]
    steps = []
    for process, functions, file, _ in rows:
        steps.extend(Step(process, function, file.strip("`")) for function in codes(functions))
    assert steps, f"the page has no table for {name} {setup}"
    return steps


@contextmanager
def tracing(folder: Path, steps: list[Step]) -> Iterator[None]:
    """Note the calls of this thread to the functions of these steps."""
    previous = sys.getprofile()
    sys.setprofile(call_tracer.make_tracer(folder, {step.function for step in steps}))
    try:
        yield
    finally:
        sys.setprofile(previous)


@pytest.mark.parametrize("name", CALLS)
@pytest.mark.parametrize("setup", ["in a folder", "on three nodes"])
def test_each_function_is_defined_in_its_file(name: str, setup: str) -> None:
    for step in route(name, setup):
        module = "django_keyspace." + step.file.removesuffix(".py").replace("/", ".")
        function = pkgutil.resolve_name(f"{module}:{step.function}")
        assert function.__module__ == module, step


@pytest.mark.parametrize("name", CALLS)
def test_a_call_in_a_folder_passes_the_functions_in_order(name: str, store_folder: Path, tmp_path: Path) -> None:
    steps = route(name, "in a folder")
    cache = KeyspaceCache(str(store_folder), {})
    cache.set_many(SEATS)
    expected = [step.call for step in steps]
    # A write takes the general path now and then, as when the store's size is due for a check.
    for attempt in range(100):
        traces = tmp_path / f"traces-{attempt}"
        traces.mkdir()
        with tracing(traces, steps):
            CALLS[name](cache)
        first_calls = dict.fromkeys(call_tracer.traced_calls(traces, os.getpid()))
        passed = [call for call in first_calls if call in expected]
        if passed == expected:
            break
    assert passed == expected


@pytest.mark.parametrize(("setup", "block"), [("in a folder", nullcontext), ("in a block", kv.atomic)])
def test_a_save_passes_the_functions_in_order(setup, block, settings, store_folder: Path, tmp_path: Path) -> None:
    settings.CACHES = {"default": {"BACKEND": "django_keyspace.backend.DurableCache", "LOCATION": str(store_folder)}}
    steps = route("save()", setup)
    ticket = Ticket.objects.create(pk=1)
    ticket.buyer = "ada"
    with tracing(tmp_path, steps), block():
        ticket.save()
    expected = [step.call for step in steps]
    first_calls = dict.fromkeys(call_tracer.traced_calls(tmp_path, os.getpid()))
    assert [call for call in first_calls if call in expected] == expected


@pytest.mark.slow
@pytest.mark.node
@pytest.mark.skipif(IS_WINDOWS, reason="clusters do not run on Windows")
def test_calls_on_three_nodes_pass_the_functions(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    routes = {name: route(name, "on three nodes") for name in CALLS}
    functions = {step.function for steps in routes.values() for step in steps}
    traces = tmp_path / "traces"
    shutil.copy(call_tracer.__file__, tmp_path / "sitecustomize.py")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setenv(call_tracer.FOLDER_VARIABLE, str(traces))
    monkeypatch.setenv(call_tracer.NAMES_VARIABLE, " ".join(functions))

    with running_cluster() as cluster:
        cache = KeyspaceCache(cluster.location, {"OPTIONS": cluster.options | {"timeout_ms": 30_000}})
        cache.set_many(SEATS, timeout=None)
        traces.mkdir()  # the nodes note their calls from now on

        def missing_steps(name: str) -> list[Step]:
            with tracing(traces, routes[name]):
                CALLS[name](cache)
            pids = {
                "site": [os.getpid()],
                "leader": [cluster.leader().pid],
                "follower": [node.pid for node in cluster.followers()],
            }
            missing = []
            for step in routes[name]:
                if not any(step.call in call_tracer.traced_calls(traces, pid) for pid in pids[step.process]):
                    missing.append(step)
            return missing

        try:
            for name in CALLS:
                # A client needs a few calls to learn the members, and an election can change their roles.
                await_condition(lambda name=name: not missing_steps(name), what=f"{name} misses a step of its table")
        finally:
            cache.shutdown()


USE_A_FOLDER = """
import sys

import django
from django.conf import settings

alias = {"BACKEND": "django_keyspace.backend.KeyspaceCache", "LOCATION": sys.argv[1]}
settings.configure(SECRET_KEY="k" * 50, INSTALLED_APPS=["django_keyspace"], CACHES={"default": alias})
django.setup()

from django_keyspace.cache import cache

cache.set("seat:a1", {"price": 40})
cache.incr("visits", default=0)
cache.get_many(["seat:a1", "seat:a2"])
for name, module in list(sys.modules.items()):
    if name.partition(".")[0] == "django_keyspace":
        print(module.__file__)
"""


def count_lines(files: set[Path]) -> int:
    return sum(file.read_bytes().count(b"\n") for file in files)


@pytest.mark.slow
def test_a_cache_in_a_folder_imports_less_than_a_third_of_the_package(tmp_path: Path) -> None:
    command = [sys.executable, "-c", USE_A_FOLDER, str(tmp_path / "cache")]
    printed = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=True).stdout
    imported = {Path(line).resolve() for line in printed.splitlines()}
    package = set((ROOT / "django_keyspace").rglob("*.py"))
    assert ROOT / "django_keyspace" / "store" / "stores" / "standalone.py" in imported
    assert count_lines(imported) < count_lines(package) / 3
