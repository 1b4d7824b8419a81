"""A site with the task backend."""

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from django_keyspace.kv import registry
from tests.support.aliases import alias_params
from tests.support.doc_pages import ROOT
from tests.support.waiting import await_condition

BACKEND = "django_keyspace.task_backend.KeyspaceBackend"
# The search for doctests would import these, but they need a site.
collect_ignore = [
    "admin_cases.py",
    "admin_site.py",
    "browser_cases.py",
    "postgresql_site.py",
    "shop.py",
    "stepping.py",
    "subclass.py",
]


class Site:
    """The settings of this process and of the workers that it starts.

    Attributes:
        shop: the module with the tasks.
    """

    def __init__(self, settings: Any, folder: Path) -> None:
        self.folder = folder
        self.workers: list[subprocess.Popen[bytes]] = []
        self._settings = settings
        (folder / "notes").touch()
        self.use_store(str(folder / "records"))
        self.configure()
        from tests.task_backend import shop

        self.shop = shop

    def use_store(self, location: str, **options: Any) -> None:
        records = {"BACKEND": "django_keyspace.backend.DurableCache", "LOCATION": location, **alias_params(**options)}
        if "://" in location:
            del records["OPTIONS"]["database"]  # the URL has it
        self._settings.CACHES = {"default": self._settings.CACHES["default"], "records": records}

    def configure(self, queues: Any = ("default", "mail"), **options: Any) -> None:
        entry = {"BACKEND": BACKEND, "QUEUES": queues, "OPTIONS": {"alias": "records", **options}}
        self._settings.TASKS = {"default": entry, "second": {"BACKEND": BACKEND, "OPTIONS": {"alias": "records"}}}

    def start_worker(self, *flags: str, more_settings: str = "") -> subprocess.Popen[bytes]:
        """Start ``keyspace_worker`` with the present settings, and some lines of code after them."""
        module = f"worker_settings_{len(self.workers)}"
        values = {name: getattr(self._settings, name) for name in ("SECRET_KEY", "CACHES", "TASKS")}
        values["INSTALLED_APPS"] = ["django_keyspace"]
        lines = [f"{name} = {value!r}\n" for name, value in values.items()]
        (self.folder / f"{module}.py").write_text("".join(lines) + more_settings)
        environment = os.environ | {"DJANGO_SETTINGS_MODULE": module, "PYTHONPATH": f"{self.folder}{os.pathsep}{ROOT}"}
        with open(self.folder / "log", "ab") as log:
            command = [sys.executable, "-m", "django", "keyspace_worker", *flags]
            self.workers.append(subprocess.Popen(command, env=environment, stdout=log, stderr=log))
        return self.workers[-1]

    def log(self) -> str:
        """Return what the workers have printed."""
        return (self.folder / "log").read_text()

    def notes(self) -> list[str]:
        """Return what the tasks have noted."""
        return (self.folder / "notes").read_text().split()

    def release(self, name: str) -> None:
        """Let the tasks go on that wait for this name."""
        (self.folder / name).touch()

    def await_status(self, result: Any, status: str) -> None:
        await_condition(lambda: status_of(result) == status, what=f"the task did not become {status}")


def status_of(result: Any) -> str:
    result.refresh()
    return str(result.status)


@pytest.fixture
def site(settings: Any, store_folder: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    store_folder.mkdir()
    monkeypatch.setenv("SHOP_FOLDER", str(store_folder))
    # Other tests must not find the models, which a site without the backend lacks.
    monkeypatch.setattr(registry, "_models", {})
    site = Site(settings, store_folder)
    from django_keyspace.task_backend import models, room, upkeep

    for model in (models.StoredTask, models.StoredSchedule, models.StoredWorker, site.shop.Order):
        registry.register(model)
    room._log.forget()
    upkeep._lost_holds_log.forget()
    yield site
    for worker in site.workers:
        worker.kill()
        worker.wait()
    if site.workers:
        print(site.log())


@pytest.fixture
def shop(site: Site) -> Any:
    return site.shop


@pytest.fixture
def clock() -> Iterator[Callable[[float], None]]:
    """Freezes the wall clock, and gives a function that moves it by some seconds."""
    time_machine = pytest.importorskip("time_machine")
    with time_machine.travel(1_800_000_000, tick=False) as traveller:
        yield traveller.shift


@pytest.fixture
def signals(site: Site) -> Iterator[list[tuple[str, str]]]:
    """The signals of ``django.tasks`` that are sent, each with the status of its result."""
    from django.tasks import signals

    sent: list[tuple[str, str]] = []
    names = {getattr(signals, f"task_{name}"): name for name in ("enqueued", "started", "finished")}

    def receive(signal: Any, sender: type, task_result: Any, **details: object) -> None:
        sent.append((names[signal], str(task_result.status) if sender.__name__ == "KeyspaceBackend" else "?"))

    for signal in names:
        signal.connect(receive)
    yield sent
    for signal in names:
        signal.disconnect(receive)
