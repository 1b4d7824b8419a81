"""The tasks of the tests."""

import asyncio
import contextlib
import ctypes
import multiprocessing
import os
import signal
import sys
import threading
import time
import weakref
from pathlib import Path
from typing import Any

from django.db import models
from django.tasks import task
from django.utils import timezone, translation

from django_keyspace import kv
from django_keyspace.task_backend import retry, time_limit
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


@task(takes_context=True)
@retry(backoff=lambda exception, task_result: 0)
def fail_once(context: Any, word: str, padding: str = "") -> None:
    if context.attempt == 1:
        raise ConnectionError(os.urandom(1000).hex())
    plain_note(word)


@task
def fail_loudly(size: int) -> None:
    raise ValueError(os.urandom(size // 2).hex())


@task
def hang_in_a_loop() -> None:
    threading.Thread(target=time.sleep, args=[1000]).start()  # it must not keep the process from exiting
    try:
        while True:
            with contextlib.suppress(Exception):
                time.sleep(1000)
    finally:
        plain_note(os.getpid())


@time_limit(0.1)
@task
def hang_briefly() -> None:
    time.sleep(1000)


@task
@time_limit(0.1)
async def hang_in_a_coroutine(raises_own_timeout: bool = False) -> None:
    if raises_own_timeout:
        raise TimeoutError
    try:
        await asyncio.sleep(1000)
    finally:
        plain_note("cancelled")


@task
@retry(max_attempts=2, backoff=lambda exception, task_result: 0)
def hang_in_c() -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGALRM])
    ctypes.PyDLL(None).sleep(1000)


@task
def hold_the_gil() -> None:
    plain_note(os.getpid())
    ctypes.PyDLL(None).sleep(1000)


@task
@time_limit(None)
def pause(seconds: float) -> int:
    time.sleep(seconds)
    return os.getpid()


@task
def swap_locale(language: str, zone: str) -> list[str]:
    found = [translation.get_language(), timezone.get_current_timezone_name()]
    translation.activate(language)
    timezone.activate(zone)
    return found


class Picture:
    living: weakref.WeakSet[Picture] = weakref.WeakSet()


def _convert() -> None:
    picture = Picture()
    Picture.living.add(picture)
    raise ValueError


@task
def fail_with_a_picture() -> None:
    try:
        _convert()
    except ValueError as error:
        cause = error  # a cycle through this frame
    raise KeyError from cause


misnamed = task(plain_note)
