"""A site with Celery. As a program, it is Celery's command line for the store in ``JOBS_LOCATION``."""

import json
import logging
import os
import signal
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import django
from django.conf import settings

from tests.support.waiting import await_condition

LEASE_S = 2


def jobs_alias(location: object, **options: Any) -> dict[str, Any]:
    return {
        "BACKEND": "django_keyspace.backend.KeyspaceCache",
        "LOCATION": location,
        "OPTIONS": {"evictable": False, **options},
    }


def make_app(folder: Path) -> Any:
    """Return the site's app. Its jobs note their starts in a file of the folder."""
    from celery import Celery

    app = Celery("project", fixups=[], set_as_current=False)
    app.conf.update(
        broker_url="cache://jobs",
        broker_transport="django_keyspace.celery_broker:Transport",
        broker_transport_options={"lease": LEASE_S},
        result_backend="django_keyspace.celery_results:Backend",
        cache_backend="jobs",
        task_acks_late=True,
    )

    @app.task(name="note", shared=False, ignore_result=True)
    def note(word: object, until: str = "", lasts_s: float = 0) -> None:
        with open(folder / "starts", "a") as file:
            file.write(f"{word}\n")
        time.sleep(lasts_s)
        await_condition((folder / until).exists)

    @app.task(name="total", shared=False)
    def total(numbers: list[int]) -> int:
        return sum(numbers)

    @app.task(name="attempts", shared=False, bind=True)
    def attempts(self: Any) -> int:
        if self.request.retries < 2:
            raise self.retry(countdown=0.01)
        return self.request.retries + 1

    @app.task(name="retry_when_told", shared=False, bind=True)
    def retry_when_told(self: Any) -> None:
        if (folder / "retry").exists():
            note("again")
            return
        note("first", "retry")
        try:
            self.retry(countdown=0)
        finally:
            note("retried")

    @app.task(name="answer", shared=False)
    def answer(word: str, until: str = "") -> str:
        note(word, until)
        return word

    @app.task(name="send_from_a_thread", shared=False, ignore_result=True)
    def send_from_a_thread(until: str) -> None:
        note("sender", until)
        with ThreadPoolExecutor(1) as pool:
            pool.submit(answer.apply_async, ["sent"], retry=False).result()

    @app.task(name="stop_in_a_write", shared=False, ignore_result=True)
    def stop_in_a_write() -> None:
        """Signal the worker when it next holds the writer lock. Its handler then sleeps, as in a soft shutdown."""
        from celery.signals import worker_shutting_down

        from django_keyspace.store.environment import locking

        def is_handled() -> bool:
            if "handler" in (folder / "starts").read_text():
                return True
            os.kill(os.getpid(), signal.SIGTERM)  # repeated, since a thread that is about to wait does not notice it
            return False

        def flock(*args: Any) -> None:
            real(*args)
            if threading.current_thread().name not in ("keyspace-maintenance", "keyspace-celery-lease"):
                locking.flock = real
                await_condition(is_handled)

        worker_shutting_down.connect(lambda **kwargs: note("handler", "go"), weak=False)
        real, locking.flock = locking.flock, flock

    return app


def stop_during_a_slow_poll(folder: Path) -> None:
    """Make each poll of this worker slow, and send it SIGTERM during the first one in which a job has started."""
    from celery.worker import state

    from django_keyspace.celery_broker import Channel

    def slow_fetch(*args: Any) -> Any:
        fetched = real_fetch(*args)
        time.sleep(0.2)  # the round trip
        if (folder / "starts").read_text() and state.should_stop is None:
            os.kill(os.getpid(), signal.SIGTERM)
        return fetched

    real_fetch = Channel.fetch
    Channel.fetch = slow_fetch


def note_warnings(folder: Path) -> None:
    """Let tests wait for what this worker logs about the store."""
    logging.getLogger("django_keyspace").addHandler(logging.FileHandler(folder / "warnings"))


if __name__ == "__main__":
    alias = jobs_alias(os.environ["JOBS_LOCATION"], **json.loads(os.environ.get("JOBS_OPTIONS", "{}")))
    settings.configure(SECRET_KEY="only for the tests of django-keyspace", CACHES={"default": alias, "jobs": alias})

    django.setup()
    jobs_folder = Path(os.environ["JOBS_FOLDER"])
    if os.environ.get("JOBS_STOP_DURING_A_POLL"):
        stop_during_a_slow_poll(jobs_folder)
    note_warnings(jobs_folder)
    site = make_app(jobs_folder)
    site.set_default()
    site.start(sys.argv[1:])
