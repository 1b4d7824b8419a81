"""Measure how much of a store's ``max_bytes`` an object of a key-value model takes, with and without indexes.

Each model fills a folder of its own until it raises ``NoSpace``. The result is a count, so a busy machine does not change it.
The room of a background task is measured too.
"""

import argparse
import json
import random
import sys
from pathlib import Path
from typing import Any

if __name__ == "__main__":
    sys.path[0] = str(Path(__file__).resolve().parent.parent)

from django.conf import settings
from django.core.cache import caches
from django.db import models

from benchmarks.django_setup import configure
from benchmarks.servers import Workspace
from django_keyspace import kv
from django_keyspace.exceptions import NoSpace

ACCOUNTS = 100
BATCH_OBJECTS = 100
TASK_COUNT = 2000
WEEK_S = 7 * 24 * 3600
ONCE = models.UniqueConstraint(fields=["account", "request_id"], name="once")
VARIANTS: dict[str, dict[str, Any]] = {
    "No index": {},
    "A unique constraint": {"constraints": [ONCE]},
    "That constraint, and a timeout": {"constraints": [ONCE], "timeout": WEEK_S},
    "Both, and an index": {"constraints": [ONCE], "timeout": WEEK_S, "indexes": [("account", "created")]},
}
"""The options of ``Meta`` in each row."""


def event_model(alias: str, meta_options: dict[str, Any]) -> Any:
    """Return a model with the fields of ``Event`` in docs/start/models.md."""
    body = {
        "__module__": __name__,
        "Meta": type("Meta", (), {"app_label": alias, "prefix": "shop.event", "using": alias, **meta_options}),
        "account": models.SlugField(),
        "request_id": models.CharField(max_length=64),
        "payload": models.JSONField(),
        "created": models.DateTimeField(auto_now_add=True),
    }
    return type("Event", (kv.Model,), body)


def fill(model: Any, payload_bytes: int) -> int:
    """Create objects until the store is full, and return their number."""
    generator = random.Random(1)
    while True:
        events = [
            model(
                account=f"account-{generator.randrange(ACCOUNTS)}",
                request_id=generator.randbytes(16).hex(),
                payload=generator.randbytes(payload_bytes // 2).hex(),
            )
            for _ in range(BATCH_OBJECTS)
        ]
        try:
            model.objects.bulk_create(events)
        except NoSpace:
            return int(model.objects.count())


def deliver(event_id: int) -> None:
    """The measured task."""


def task_bytes(alias: str) -> dict[str, int]:
    """Return by how much a task raises its store's ``used_bytes`` while it waits, and once it has finished."""
    settings.TASKS = {
        "default": {"BACKEND": "django_keyspace.task_backend.KeyspaceBackend", "OPTIONS": {"alias": alias}}
    }
    from django.tasks import task

    from django_keyspace.task_backend import run_tasks

    # A worker finds a task under its function's name.
    delivery = globals()["deliver"] = task(deliver)
    cache = caches[alias]
    delivery.enqueue(0)  # the first task also stores the queue's own records
    run_tasks()
    bytes_before = cache.status()["used_bytes"]
    for event_id in range(TASK_COUNT):
        delivery.enqueue(event_id)
    waiting_bytes = cache.status()["used_bytes"] - bytes_before
    run_tasks()
    finished_bytes = cache.status()["used_bytes"] - bytes_before
    cache.shutdown()
    return {"waiting": waiting_bytes // TASK_COUNT, "finished": finished_bytes // TASK_COUNT}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--megabytes", type=int, default=64, help="max_bytes of each store, in MiB (%(default)s)")
    parser.add_argument("--payload-bytes", type=int, nargs="+", default=[100, 1000, 3000], help="(%(default)s)")
    parser.add_argument("--json", type=Path, help="write the figures to this file, too")
    options = parser.parse_args()
    max_bytes = options.megabytes << 20
    cases = [(title, payload_bytes) for title in VARIANTS for payload_bytes in options.payload_bytes]
    bytes_per_object: dict[str, list[int]] = {title: [] for title in VARIANTS}
    case_aliases = [f"case{number}" for number in range(len(cases))]
    with Workspace() as workspace:
        aliases = {
            name: {
                "BACKEND": "django_keyspace.backend.DurableCache",
                "LOCATION": workspace.folder(name),
                "OPTIONS": {"max_bytes": max_bytes, "durability": "none"},
            }
            for name in [*case_aliases, "tasks"]
        }
        configure(aliases, workspace.path / "unused.sqlite3")
        for alias, (title, payload_bytes) in zip(case_aliases, cases, strict=True):
            object_count = fill(event_model(alias, VARIANTS[title]), payload_bytes)
            bytes_per_object[title].append(max_bytes // object_count)
            caches[alias].shutdown()
        bytes_per_task = task_bytes("tasks")
    print("| Bytes per object |", " | ".join(f"Payload of {size:,} bytes" for size in options.payload_bytes), "|")
    print("|---|" + "---:|" * len(options.payload_bytes))
    for title, row in bytes_per_object.items():
        print(f"| {title} |", " | ".join(f"{size:,}" for size in row), "|")
    for state, size in bytes_per_task.items():
        print(f"A {state} task takes {size:,} bytes.")
    if options.json:
        options.json.write_text(json.dumps(bytes_per_object, indent=1))


if __name__ == "__main__":
    main()
