"""A chord ends even if its last task finds the store full, and has to use the broker's reserve."""

from pathlib import Path
from typing import Any

import pytest

from django_keyspace.exceptions import NoSpace
from tests.celery_broker.project import jobs_alias, make_app

celery = pytest.importorskip("celery")


def test_the_callback_runs(settings: Any, store_folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from django_keyspace.celery_results import Backend
    from tests.celery_broker.test_outages import work_off

    real_write = Backend._write

    def write_to_full_store(backend: Backend, write: Any) -> Any:
        refusals = [NoSpace("The store is full.")]

        def refused_once() -> Any:
            if refusals:
                raise refusals.pop()
            return write()

        return real_write(backend, refused_once)

    settings.CACHES = {**settings.CACHES, "jobs": jobs_alias(store_folder)}
    with make_app(tmp_path) as app:
        total = app.tasks["total"]
        result = celery.chord([total.s([1]), total.s([2])], total.s(), app=app).delay()
        monkeypatch.setattr(Backend, "_write", write_to_full_store)
        assert work_off(app) == [1, 2, 3]
        assert result.result == 3
