"""The backend's exceptions, and the form in which a task keeps the errors of its attempts."""

from traceback import clear_frames, format_exception
from typing import Final

from django.tasks.exceptions import InvalidTaskBackend

from django_keyspace.exceptions import ConfigurationError

type StoredError = dict[str, str]
"""The arguments of Django's ``TaskError``."""

_TRACEBACK_BYTES: Final = 10_000
_SUMMARY_BYTES: Final = 300
_FULL_TRACEBACKS: Final = 3
"""Only the latest errors keep their tracebacks, so that a task stays small however often it fails."""


class WorkerLost(Exception):
    """The error of an attempt whose worker has died, or has not renewed its lease for two leases."""

    __module__ = "django_keyspace.task_backend"  # tasks store this path


class TimeLimitExceeded(BaseException):
    """The error of an attempt that has lasted too long. Like ``KeyboardInterrupt``, it passes ``except Exception``."""

    __module__ = "django_keyspace.task_backend"


class TransactionLost(Exception):
    """The error of a task that has never run, because it is unknown whether its SQL transaction has committed."""

    __module__ = "django_keyspace.task_backend"


class InvalidSettings(ConfigurationError, InvalidTaskBackend):
    """An entry of ``TASKS`` cannot be used. (``ImproperlyConfigured``, as Django raises.)"""


def with_error(errors: list[StoredError], error: BaseException) -> list[StoredError]:
    """Return a task's errors with one more."""
    error_class = type(error)
    new_error = {
        "exception_class_path": _shortened(f"{error_class.__module__}.{error_class.__qualname__}", _SUMMARY_BYTES),
        "traceback": _shortened("".join(format_exception(error)), _TRACEBACK_BYTES),
    }
    all_errors = [*errors, new_error]
    return summarized(all_errors[:-_FULL_TRACEBACKS]) + all_errors[-_FULL_TRACEBACKS:]


def summarized(errors: list[StoredError]) -> list[StoredError]:
    """Return errors with only a few lines of each traceback."""
    return [error | {"traceback": _shortened(error["traceback"], _SUMMARY_BYTES)} for error in errors]


def without_tracebacks(errors: list[StoredError]) -> list[StoredError]:
    """Return only the class of the last error, for a store that is nearly full."""
    return [error | {"traceback": ""} for error in errors[-1:]]


def release_frames(error: BaseException | None) -> None:
    """Free the variables that an exception's tracebacks keep alive, such as a task's large objects and its locks.

    They are part of reference cycles, and an idle worker may not collect garbage for hours.
    """
    seen_ids = set()
    pending = [error]
    while pending:
        current = pending.pop()
        if current is None or id(current) in seen_ids:
            continue
        seen_ids.add(id(current))
        clear_frames(current.__traceback__)
        pending += [current.__cause__, current.__context__]
        if isinstance(current, BaseExceptionGroup):
            pending += current.exceptions
    if error is not None:
        error.__traceback__ = None


def _shortened(text: str, size_bytes: int) -> str:
    """Return text that can be stored and shown: without lone surrogates and NUL, and without the middle if it is long."""
    encoded = text.encode(errors="backslashreplace").replace(b"\0", b"\\x00")
    if len(encoded) > size_bytes:
        gap = b"\n[...]\n"
        half = (size_bytes - len(gap)) // 2
        encoded = encoded[:half] + gap + encoded[-half:]
    return encoded.decode(errors="ignore")  # a cut may have split a character
