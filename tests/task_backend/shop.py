"""The tasks of the tests."""

import multiprocessing
import os
import signal
import sys
import time
from pathlib import Path
from typing import Any

from django.db import models
from django.tasks import task

from django_keyspace import kv
from django_keyspace.task_backend import retry
from tests.support.waiting import await_condition


class Order(kv.Model):
    id = models.TextField(primary_key=True)

    class Meta:
        app_label = "task_shop"
        using = "records"


def _path(name: str) -> Path:
    return Path(os.environ["SHOP_FOLDER"]) / name


def plain_note(word: object) -> None:
    with open(_path("notes"), "a") as file:
        file.write(f"{word}\n")


@task
def note(word: object, padding: str = "") -> None:
    plain_note(word)


@task
def echo(*args: Any, **kwargs: Any) -> Any:
    return args, kwargs


@task(takes_context=True)
async def describe(context: Any) -> Any:
    return context.task_result.id, context.attempt, context.task_result.status


@task
def produce(size: int) -> str:
    return "x" * size


@task
def misbehave(how: str) -> Any:
    if how == "exit":
        sys.exit(3)
    if how == "interrupt":
        raise KeyboardInterrupt
    if how == "shout":
        raise ValueError("\udc80\0<b>" * 100_000)
    raise KeyError(how)


@task(takes_context=True)
@retry(max_attempts=3)
def flaky(context: Any, failures: int) -> None:
    if context.attempt <= failures:
        raise ConnectionError(f"attempt {context.attempt}")


@retry(max_attempts=20)
@task
def hopeless() -> None:
    raise ConnectionError("x" * 1000)


def _wait_in_error(error: BaseException, task_result: Any) -> Any:
    assert len(task_result.errors) == task_result.attempts
    return error.args[0]


@task
@retry(backoff=_wait_in_error)
def fail_and_wait(wait: Any) -> None:
    raise ValueError(wait)


@task
@retry
def unstorable() -> object:
    return object()


@task
def chain(word: str, until: str = "", padding: str = "") -> None:
    plain_note(word)
    await_condition(_path(until).exists)
    note.enqueue(f"after-{word}", padding)


@task(takes_context=True)
def hold(context: Any, name: str) -> int:
    """Note the process's id, and wait for the file of this attempt."""
    plain_note(os.getpid())
    await_condition(_path(f"{name}-{context.attempt}").exists)
    return int(context.attempt)


@task(takes_context=True)
def kill_worker(context: Any, times: int) -> None:
    if context.attempt <= times:
        os.kill(os.getpid(), signal.SIGKILL)


def _announce_and_sleep() -> None:
    plain_note("child")
    time.sleep(100)


@task
def terminate_child() -> int | None:
    child = multiprocessing.get_context("fork").Process(target=_announce_and_sleep, daemon=True)
    child.start()
    await_condition(_path("notes").read_text)
    child.terminate()
    child.join(30)
    return child.exitcode


@task
def fork_and_exit() -> int:
    if not (child_id := os.fork()):
        sys.exit(7)
    return os.waitstatus_to_exitcode(os.waitpid(child_id, 0)[1])


misnamed = task(plain_note)
