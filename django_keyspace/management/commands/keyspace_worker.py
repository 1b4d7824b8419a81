"""``manage.py keyspace_worker``: runs the tasks of ``django.tasks``."""

import contextlib
import logging
from collections.abc import Collection, Iterator
from typing import Final

from django.core.management.base import CommandError, CommandParser

from django_keyspace._utils.units import checked_integer
from django_keyspace.management.base import KeyspaceCommand, Options

_LOGGERS: Final = ("django.tasks", "django_keyspace.tasks")
_INTERVAL_MAX_S: Final = 86_400


class Command(KeyspaceCommand):
    """Runs one task at a time."""

    help = (
        "Run the tasks of django.tasks, one at a time, and fire their schedules. Start several workers to run several "
        "tasks at once.\n\n"
        "After SIGTERM or Ctrl-C, the worker finishes its task and exits. A second signal ends it at once. It prints "
        "warnings and failures, and with --verbosity 2 every task."
    )
    example = "keyspace_worker --queue-name default,mail"
    json_help = None
    requires_system_checks = "__all__"

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("--backend", default="default", help="The entry of TASKS. Default: default.")
        parser.add_argument(
            "--queue-name", default="*", metavar="NAMES", help="The queues to serve, with commas between. Default: all."
        )
        parser.add_argument(
            "--interval",
            type=float,
            default=0.1,
            metavar="SECONDS",
            help="How long an idle worker waits before it looks again. Default: 0.1.",
        )
        parser.add_argument("--batch", action="store_true", help="Exit when no task is due.")
        parser.add_argument("--max-tasks", type=int, metavar="NUMBER", help="Exit after so many tasks.")

    def run(self, options: Options) -> None:
        if not 0 <= options["interval"] <= _INTERVAL_MAX_S:
            raise CommandError(f"--interval must be from 0 to {_INTERVAL_MAX_S:,} seconds, not {options['interval']}.")
        if options["max_tasks"] is not None:
            checked_integer("--max-tasks", options["max_tasks"], least=1, then=".")
        from django_keyspace.task_backend.backend import keyspace_backend

        backend = keyspace_backend(options["backend"])
        backend_options = backend._options
        from django_keyspace.task_backend.worker import Worker

        queue_names = _parse_queue_names(options["queue_name"], backend.queues)
        worker = Worker(backend_options, type(backend), queue_names, options["max_tasks"])
        if options["verbosity"] and not options["batch"]:
            queues_text = "all queues" if queue_names is None else ", ".join(queue_names)
            self.stdout.write(f"Worker {worker.worker_id} runs the tasks of TASKS[{backend.alias!r}] in {queues_text}.")
            self.stdout.flush()
        with self._printing_logs(options["verbosity"]):
            worker.work(options["interval"], options["batch"])

    @contextlib.contextmanager
    def _printing_logs(self, verbosity: int) -> Iterator[None]:
        """Print the logs of tasks, unless the site does. Without ``DEBUG``, Django would only mail a failure."""
        handler = logging.StreamHandler(self.stderr)
        handler.setLevel(logging.WARNING if verbosity < 2 else logging.INFO)
        handler.setFormatter(logging.Formatter("%(asctime)s %(levelname)s %(message)s"))
        loggers = [logger for logger in map(logging.getLogger, _LOGGERS) if verbosity and not _has_stream(logger)]
        for logger in loggers:
            logger.addHandler(handler)
        try:
            yield
        finally:
            for logger in loggers:
                logger.removeHandler(handler)


def _parse_queue_names(text: str, known_names: Collection[str]) -> list[str] | None:
    """Return the names in ``--queue-name``, or None for all queues. Without ``known_names``, any name is allowed."""
    names = list(dict.fromkeys(name.strip() for name in text.split(",")))
    if "*" in names:
        return None
    for name in names:
        if not name or (known_names and name not in known_names):
            choices = ", ".join(sorted(known_names)) or "any name"
            raise CommandError(f"--queue-name: there is no queue {name!r}. Choices are: {choices}, or * for all.")
    return names


def _has_stream(logger: logging.Logger | None) -> bool:
    """Return whether a logger's errors reach the console or a file."""
    record = logging.makeLogRecord({"levelno": logging.ERROR})
    while logger is not None:
        if any(isinstance(handler, logging.StreamHandler) and handler.filter(record) for handler in logger.handlers):
            return True
        logger = logger.parent if logger.propagate else None
    return False
