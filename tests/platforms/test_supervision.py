"""On each system, a supervisor ends a hung task, and takes its child along when it is killed."""

import os
import subprocess
from pathlib import Path

import pytest

from django_keyspace._platform import LOCK_EXCLUSIVE, flock, open_file
from django_keyspace._platform.processes import PYTHON, PYTHON_ENVIRONMENT
from tests.support.doc_pages import ROOT
from tests.support.waiting import await_condition

MANAGE = """
import os, sys, time
import django
from django.conf import settings

settings.configure(
    SECRET_KEY="only for this test",
    INSTALLED_APPS=["django_keyspace"],
    CACHES={"default": {"BACKEND": "django_keyspace.backend.DurableCache", "LOCATION": os.environ["FOLDER"] + "/store"}},
    TASKS={"default": {"BACKEND": "django_keyspace.task_backend.KeyspaceBackend", "OPTIONS": {"alias": "default"}}},
)
django.setup()
from django.core.management import execute_from_command_line
from django.tasks import task
from django_keyspace._platform import LOCK_EXCLUSIVE, flock, open_file
from django_keyspace.task_backend import time_limit

os.chdir(os.environ["FOLDER"] + "/elsewhere")


@task
@time_limit(0.2)
def hang():
    time.sleep(1000)


@task
def stay():
    flock(open_file("lock", os.O_RDWR | os.O_CREAT), LOCK_EXCLUSIVE)
    print("staying", flush=True)
    time.sleep(100)


if "KEYSPACE_WORKER_SLOT" not in os.environ:
    hang.enqueue()
    stay.enqueue()
execute_from_command_line()
"""


def is_unlocked(path: Path) -> bool:
    descriptor = open_file(str(path), os.O_RDWR)
    try:
        flock(descriptor, LOCK_EXCLUSIVE)
    except BlockingIOError:
        return False
    finally:
        os.close(descriptor)
    return True


@pytest.mark.slow
def test_a_hung_task_ends_and_a_child_dies_with_its_supervisor(tmp_path: Path) -> None:
    (tmp_path / "manage.py").write_text(MANAGE)
    (tmp_path / "elsewhere").mkdir()
    log = tmp_path / "log"
    lock = tmp_path / "elsewhere" / "lock"
    search_path = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(ROOT)]))
    environment = os.environ | PYTHON_ENVIRONMENT | {"FOLDER": str(tmp_path), "PYTHONPATH": search_path}
    command = [PYTHON, "manage.py", "keyspace_worker"]
    with log.open("ab") as output:
        worker = subprocess.Popen(command, cwd=tmp_path, env=environment, stdout=output, stderr=output)
    try:
        await_condition(lambda: "staying" in log.read_text() or worker.poll() is not None)
        assert worker.poll() is None, log.read_text()
        await_condition(lambda: "TimeLimitExceeded" in log.read_text() and " in hang" in log.read_text())
        assert not is_unlocked(lock)
    finally:
        worker.kill()
        worker.wait()
    await_condition(lambda: is_unlocked(lock))
