"""Fixtures for all tests: folders for stores, and the clean-up after each test and module."""

import ctypes
import gc
import os
import random
import sys
import threading
from collections.abc import Callable, Generator, Iterator
from importlib.util import find_spec
from pathlib import Path
from typing import Any

for tool in ("django", "lmdb", "hypothesis", "pytest_asyncio", "pytest_django", "pytest_timeout"):
    if find_spec(tool) is None:
        raise SystemExit(f'The tests need {tool}. Run scripts/test, or install their tools: pip install -e ".[test]"')

# ruff: noqa: E402
import pytest
from hypothesis import HealthCheck, settings

from django_keyspace._platform import IS_WINDOWS
from django_keyspace.backend import alias_state
from django_keyspace.exceptions import NotSupported
from django_keyspace.kv import registry as models
from django_keyspace.store import forget_store
from django_keyspace.store.stores import registry
from tests.support import cleanup, left_out, memory_folder, passed_tests, quick, wine

if IS_WINDOWS and "WINEPREFIX" in os.environ:
    wine.limit_waits_of_event_loops()

PROMISED_ON_WINDOWS = {
    ".": (
        "contract",
        "dashboard",
        "kv",
        "management",
        "platforms",
        "project",
        "tools",
        "test_docs.py",
        "test_isolation.py",
    ),
    "management": ("test_keys.py",),
    "tools": ("transfer",),
    "tools/transfer": ("test_backup.py", "test_copy.py", "test_replace.py"),
}
"""By folder, what pytest collects on Windows. Most other tests need forks, signals, Unix sockets or clusters."""


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    if config.getoption("quick") and quick.omits_path(collection_path):
        return True
    for folder, names in PROMISED_ON_WINDOWS.items():
        if (
            IS_WINDOWS
            and collection_path.parent == Path(__file__).parent / folder
            and collection_path.name not in names
        ):
            return True
    return None


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    has_passed = passed_tests.read()
    is_quick_run = config.getoption("quick")
    selected, deselected = [], []
    for item in items:
        is_omitted = item.nodeid in has_passed or (is_quick_run and not quick.includes(item))
        (deselected if is_omitted else selected).append(item)
    config.hook.pytest_deselected(items=deselected)
    items[:] = selected


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item, call: pytest.CallInfo[None]) -> Generator[None, Any, Any]:
    """On Windows, skip a test that is refused Lua, a cluster or local reads. The refusal is the reason."""
    report = yield
    error = call.excinfo and call.excinfo.value
    while IS_WINDOWS and error is not None:
        if isinstance(error, NotSupported) and "on Windows" in str(error):
            reason = str(error).partition(". ")[0]
            report.outcome, report.longrepr = "skipped", (str(item.path), 0, f"Skipped: {reason}")
            item.own_markers = [marker for marker in item.own_markers if marker.name != "covers"]
            break
        error = error.__cause__
    return report


def pytest_runtest_teardown() -> None:
    """Forget an exception that the thread still counts as being handled.

    Some tests raise from a trace function at each line. At the edge of an ``except`` block, that skips the step which ends the
    handling. The exception would then be the context of every error in later tests, and lengthen their tracebacks.
    """
    # A fixture with "yield" cannot do this, because a generator has an exception state of its own.
    if sys.exception() is not None:
        ctypes.pythonapi.PyErr_SetHandledException(ctypes.py_object(None))


def pytest_addoption(parser: pytest.Parser) -> None:
    """Options of single suites stand here, since pytest reads them before it knows of deeper folders."""
    parser.addoption("--quick", action="store_true", help="run only the tests that tests/support/quick.py selects")
    parser.addoption(
        "--rewrite-interaction",
        action="store_true",
        help="write what tests/interaction/*.txt answer now into these files",
    )


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    memory_folder.use(config)
    # Only .ci/run asks for this, so that a later Python does not break a user's run.
    if os.environ.get("KEYSPACE_DEPRECATIONS") == "error":
        config.addinivalue_line("filterwarnings", "error::DeprecationWarning:django_keyspace")


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    left_out.record(terminalreporter.stats.get("skipped", []))
    passed_tests.record(terminalreporter.stats.get("passed", []))


def pytest_collection_finish() -> None:
    """Spare each garbage collection the millions of objects that describe the tests."""
    gc.collect()
    gc.freeze()


# The same examples in every run, however slow the machine: a run that fails can be run again. Another release of Hypothesis
# draws other examples, so a test must hold for all that its strategies allow. Try new ones with --hypothesis-profile=explore.
settings.register_profile(
    "steady", deadline=None, derandomize=True, database=None, suppress_health_check=[HealthCheck.too_slow]
)
settings.register_profile("explore", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("steady")


@pytest.fixture(autouse=True)
def same_draws(request: pytest.FixtureRequest) -> None:
    """Seed ``random`` with the test's id, so that draws such as eviction samples are reproducible."""
    random.seed(request.node.nodeid)


@pytest.fixture(autouse=True)
def no_pending_deletes() -> Iterator[None]:
    yield
    cleanup.drop_pending_deletes()


@pytest.fixture(autouse=True, scope="module")
def nothing_left_open() -> Iterator[None]:
    """Close the stores and connections that a module has opened, and fail if a thread of the package survives that."""
    earlier = set(threading.enumerate())
    yield
    survivors = cleanup.close_everything(earlier)
    assert not survivors, f"These threads were left behind: {survivors}"


@pytest.fixture(autouse=True)
def no_tags_yet(monkeypatch: pytest.MonkeyPatch) -> None:
    """A process that has used tags keeps a log record in its caches, which would show in other tests' counts."""
    monkeypatch.setattr("django_keyspace.backend.tagging.computations._is_in_use", False)


@pytest.fixture
def only_models(monkeypatch: pytest.MonkeyPatch) -> Callable[[str], None]:
    """``only_models("samples")``: for this test there are no models but those of an app. Other test files define some, too."""

    def keep(app_label: str) -> None:
        kept = {label: model for label, model in models._models.items() if model._meta.app_label == app_label}
        monkeypatch.setattr(models, "_models", kept)

    return keep


@pytest.fixture
def tmp_path(tmp_path: Path) -> Iterator[Path]:
    """Shut down the stores in a test's folder before pytest deletes it."""
    yield tmp_path
    for path, store in list(registry._stores.items()):
        if Path(path).is_relative_to(tmp_path):
            forget_store(store)


@pytest.fixture
def store_folder(tmp_path: Path) -> Iterator[Path]:
    """A folder that does not exist yet."""
    yield tmp_path / "store"
    alias_state.forget_alias_states()


@pytest.fixture
def fleet() -> Iterator[Any]:
    """Starts processes. When the test is over none of them, and nothing that they started, may be left."""
    from tests.multiprocess.fleet import Fleet

    fleet = Fleet()
    try:
        yield fleet
    finally:
        strays = fleet.dismiss()
    assert not strays, f"These processes were left behind: {strays}"
