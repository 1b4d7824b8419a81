"""``manage.py keyspace_worker``: runs the tasks of ``django.tasks``."""

import contextlib
import io
import logging
import sys
import threading
from collections.abc import Collection, Iterator
from typing import Any, Final

from django.core.management.base import CommandError, CommandParser, OutputWrapper

from django_keyspace._utils.units import checked_integer
from django_keyspace.exceptions import KeyspaceError
from django_keyspace.management.base import KeyspaceCommand, Options
from django_keyspace.task_backend.backend import KeyspaceBackend, keyspace_backend
from django_keyspace.task_backend.slots import Slot

_LOGGERS: Final = ("django.tasks", "django_keyspace.tasks")
_INTERVAL_MAX_S: Final = 86_400
_CONCURRENCY_MAX: Final = 256


class Command(KeyspaceCommand):
    """Runs as a supervisor, as one of its children, or as a worker on its own."""

    help = (
        "Run the tasks of django.tasks, and fire their schedules. The command supervises processes that each run one "
        "task at a time: it replaces them when they die, or when a task exceeds its time limit.\n\n"
        "After SIGTERM or Ctrl-C, running tasks finish, and the command exits. A second signal kills them. It prints "
        "warnings and failures, and with --verbosity 2 every task."
    )
    example = "keyspace_worker --concurrency 4 --queue-name default,mail"
    json_help = None
    requires_system_checks = "__all__"
    _child_arguments: list[str] | None = None
    """The arguments of Python that repeat this command. None if the process was started to do something else."""
    _slot: Slot | None = None

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("--backend", default="default", help="The entry of TASKS. Default: default.")
        parser.add_argument(
            "--concurrency",
            type=int,
            metavar="NUMBER",
            help="How many processes run tasks. With 0, the command's own process runs them, without supervision. "
            "Default: 1, but 0 with --batch, with --max-tasks and in call_command().",
        )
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
        parser.add_argument(
            "--max-tasks",
            type=int,
            metavar="NUMBER",
            help="Exit after so many tasks. With --concurrency, replace each process after so many instead.",
        )

    def run_from_argv(self, argv: list[str]) -> None:
        """Run from a shell, or as the child of a supervisor."""
        self._child_arguments = _arguments_to_repeat(argv)
        try:
            self._slot = Slot.inherit() if self._child_arguments else None
        except KeyspaceError as error:
            sys.exit(str(error))
        super().run_from_argv(argv)

    def check(self, *args: Any, **kwargs: Any) -> None:
        """Run the system checks. A child raises their errors, but does not repeat the supervisor's warnings."""
        stderr = self.stderr
        if self._slot is not None:
            self.stderr = OutputWrapper(io.StringIO())
        try:
            super().check(*args, **kwargs)
        finally:
            self.stderr = stderr

    def run(self, options: Options) -> None:
        if not 0 <= options["interval"] <= _INTERVAL_MAX_S:
            raise CommandError(f"--interval must be from 0 to {_INTERVAL_MAX_S:,} seconds, not {options['interval']}.")
        if options["max_tasks"] is not None:
            checked_integer("--max-tasks", options["max_tasks"], least=1, then=".")
        concurrency = self._concurrency(options)
        backend = keyspace_backend(options["backend"])
        with self._printing_logs(options["verbosity"]):
            self._work(backend, concurrency, options)

    def _concurrency(self, options: Options) -> int:
        """Return how many processes to supervise."""
        if options["concurrency"] is None:
            is_meant_to_exit = options["batch"] or options["max_tasks"] is not None
            return 0 if is_meant_to_exit or self._child_arguments is None else 1
        concurrency = checked_integer("--concurrency", options["concurrency"], 0, _CONCURRENCY_MAX, then=".")
        if concurrency and self._child_arguments is None:
            raise CommandError(
                "--concurrency starts its processes by repeating the command line, so it does not work in call_command(). "
                "Run manage.py keyspace_worker from a shell, or leave the flag out."
            )
        return concurrency

    def _work(self, backend: KeyspaceBackend, concurrency: int, options: Options) -> None:
        backend_options = backend._options
        # These define the models, which a site without the backend must not get.
        from django_keyspace.task_backend.presence import Presence
        from django_keyspace.task_backend.supervisor import ChildFailed, Supervisor
        from django_keyspace.task_backend.worker import Assignment, LoneWorker, SupervisedWorker

        queue_names = _parse_queue_names(options["queue_name"], backend.queues)
        assignment = Assignment(queue_names, options["interval"], options["batch"], options["max_tasks"])
        if self._slot is not None:
            SupervisedWorker(backend_options, type(backend), assignment, self._slot).work()
            return
        worker: Supervisor | LoneWorker
        if concurrency and self._child_arguments:
            worker = Supervisor(backend_options, type(backend), self._child_arguments, concurrency)
        else:
            worker = LoneWorker(backend_options, type(backend), assignment)
        presence = None
        if not assignment.is_batch:
            presence = Presence(backend_options, worker.worker_id, queue_names, max(concurrency, 1))
        if options["verbosity"] and not assignment.is_batch:
            queues_text = "all queues" if queue_names is None else ", ".join(queue_names)
            self.stdout.write(f"Worker {worker.worker_id} runs the tasks of TASKS[{backend.alias!r}] in {queues_text}.")
            self.stdout.flush()
        try:
            worker.work(presence)
        except ChildFailed as error:
            raise CommandError(str(error)) from error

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


def _arguments_to_repeat(argv: list[str]) -> list[str] | None:
    """Return the arguments with which Python was started, unless they belong to another program, such as pytest."""
    _, command_name, *_ = argv
    is_own_line = argv[1:] == sys.argv[1:] and command_name in sys.orig_argv
    if not is_own_line or threading.current_thread() is not threading.main_thread():
        return None
    arguments = sys.orig_argv[1:]
    main_module = sys.modules["__main__"]
    script = getattr(main_module, "__file__", None)
    # The script's path may be relative, and the site may have changed the directory since.
    if script and main_module.__spec__ is None and sys.argv[0] in arguments:
        arguments[arguments.index(sys.argv[0])] = script
    return arguments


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
