import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.celery_broker.project import jobs_alias


@pytest.fixture
def connect(settings: Any, store_folder: Path) -> Iterator[Callable[..., Any]]:
    """Opens connections of kombu to a broker in a folder."""
    kombu = pytest.importorskip("kombu")
    from django_keyspace.celery_broker.transport import _warn_of_ignored

    _warn_of_ignored.cache_clear()  # a process logs each warning only once
    settings.CACHES = {**settings.CACHES, "Jobs": jobs_alias(store_folder, max_bytes="2M")}
    with contextlib.ExitStack() as stack:

        def connect(url: str = "cache://Jobs", **options: Any) -> Any:
            transport = "django_keyspace.celery_broker:Transport"
            return stack.enter_context(kombu.Connection(url, transport=transport, transport_options=options))

        yield connect
