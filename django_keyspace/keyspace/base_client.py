"""The base class of the Keyspace client: batches, paging, results and statuses.

``django_keyspace/keyspace/__init__.py`` has the commands themselves. Source: the original's Python API documentation.
"""

from __future__ import annotations

import functools
import inspect
import os
from collections.abc import Callable, Sequence
from typing import Any, Concatenate, Final, ParamSpec, TypeVar

from django_keyspace.exceptions import ConfigurationError, InvalidArgument, KeyspaceError
from django_keyspace.keyspace.batches import is_pair, submit
from django_keyspace.keyspace.commands import OUTCOMES, Text, execute_write, key_of, plain_payload, to_bytes, to_text
from django_keyspace.keyspace.node_discovery import Master
from django_keyspace.keyspace.result import Result, Row
from django_keyspace.operations import Call, check_call
from django_keyspace.operations.range_scans import RangeCount, RangeScan
from django_keyspace.operations.status_codes import Status, Statuses, status_of_error, statuses_of_error

P = ParamSpec("P")
R = TypeVar("R")
C = TypeVar("C", bound="BaseClient")

WRITE: Final = "writes"
SAFE: Final = "safe reads"
DIRTY: Final = "dirty reads"

_OK: Final = int(Status.SUCCESS)
_API_ERROR: Final = int(Status.API_ERROR)
_SUCCESS: Final = Statuses(Status.SUCCESS)


class _Batch:
    """The commands between begin() and submit()."""

    __slots__ = ("calls", "kind")

    def __init__(self) -> None:
        self.kind = ""
        self.calls: list[Call] = []
        """The queued operations. A ``set`` may be just a pair of key and value."""


def command(
    kind: str, convert: Callable[[Any, bytes], R]
) -> Callable[[Callable[Concatenate[C, P], Call]], Callable[Concatenate[C, P], R | None]]:
    """Turn a method that returns an operation into a command that runs or queues it.

    Arguments:
        kind: commands of different kinds cannot be in one batch.
        convert: converts the bytes of the command's value to the method's return value.
    """

    def decorate(
        build: Callable[Concatenate[C, P], Call],
    ) -> Callable[Concatenate[C, P], R | None]:
        @functools.wraps(build)
        def method(self: C, /, *args: P.args, **kwargs: P.kwargs) -> R | None:
            try:
                call = build(self, *args, **kwargs)
                batch = self._batch
                if batch is not None:
                    if batch.kind != kind:
                        self._begin_kind(batch, kind)
                    batch.calls.append(call)
                    self.result = self._queued
                    return None
                answer = self._executes[kind](*call)
                payload = OUTCOMES[call[0]](call, answer, self._limit_bytes)
            except KeyspaceError as error:
                self._fail(error)
                return None
            self._succeed((call, answer), self._read_command, kind)
            return convert(self, payload)

        signature = inspect.signature(build)
        shown: Any = method
        shown.__signature__ = signature.replace(return_annotation=_SHOWN[convert])
        return method

    return decorate


def zero(client: BaseClient, payload: bytes) -> int:
    return _OK


def text(client: BaseClient, payload: bytes) -> Text:
    return client._text(payload)


def integer(client: BaseClient, payload: bytes) -> int:
    return int(payload)


_SHOWN: Final[dict[Any, str]] = {zero: "int | None", text: "str | bytes | None", integer: "int | None"}


class BaseClient:
    """Runs commands and batches, and records their results.

    Arguments:
        nodes, database, decode, raise_errors, options: see ``keyspace.Client``.
    Raises:
        ConfigurationError: an argument is invalid.

    Attributes:
        result: the :class:`Result` of the last call; None before the first.
    """

    def __init__(
        self,
        nodes: Sequence[str] | str | os.PathLike[str],
        database: int,
        decode: bool,
        raise_errors: bool,
        options: dict[str, Any],
    ) -> None:
        self._master = Master(nodes, options)
        databases = self._master.limits.databases
        if type(database) is not int or not 0 <= database < databases:
            raise ConfigurationError(f"There is no database {database!r}: there are {databases}, numbered from 0.")
        self.result: Result | None = None
        self._executes: dict[str, Callable[..., Any]] = {
            WRITE: functools.partial(execute_write, self._master.execute, self._master.limits.value_bytes_max),
            SAFE: self._master.execute,
            DIRTY: self._master.execute_dirty,
        }
        self._limits = self._master.limits
        self._limit_bytes = self._limits.value_bytes_max
        self._database = database
        self._text: Callable[[bytes], Text] = to_text if decode else bytes
        self._raises = bool(raise_errors)
        self._batch: _Batch | None = None
        self._connectivity = self._timeout = Status.SUCCESS
        self._queued = Result(_SUCCESS, Status.SUCCESS, Status.SUCCESS)

    def _read_command(self, row: tuple[Call, Any]) -> Row:
        """Return status, key and value of a command and its answer."""
        call, answer = row
        if is_pair(call):
            call = ("set", self._database, *call, None, "always")
        key = self._text(key_of(call))
        try:
            if isinstance(answer, KeyspaceError):
                raise answer
            return Status.SUCCESS, key, self._text(OUTCOMES[call[0]](call, answer, self._limit_bytes))
        except KeyspaceError as error:
            return status_of_error(error), key, None

    def _read_row(self, row: bytes | tuple[bytes, bytes]) -> Row:
        """Return status, key and value of a row of a listing."""
        if isinstance(row, bytes):
            return Status.SUCCESS, self._text(row), self._text(b"")
        return Status.SUCCESS, self._text(row[0]), self._text(row[1])

    def _succeed(self, row: Any, read: Callable[[Any], Row], kind: str) -> None:
        self._answered(kind)
        self.result = Result(_SUCCESS, self._connectivity, self._timeout, (row,), read)

    def _answered(self, kind: str) -> None:
        """Update the statuses after a reply. Only a dirty read can succeed without a leader."""
        self._timeout = Status.SUCCESS
        has_leader = kind != DIRTY or self._master.has_leader
        self._connectivity = Status.SUCCESS if has_leader else Status.NOMASTER

    def _fail(self, error: KeyspaceError) -> None:
        """Record an error in the result, and raise it if the client is set to raise."""
        statuses = statuses_of_error(error)
        if statuses.connectivity is not None and statuses.timeout is not None:
            self._connectivity = statuses.connectivity
            self._timeout = statuses.timeout
        self.result = Result(statuses, self._connectivity, self._timeout, error=error)
        if self._raises:
            raise error

    def _checked(self, *call: Any) -> Call:
        check_call(call, self._limits)
        return call

    def _begin_kind(self, batch: _Batch, kind: str) -> None:
        """Set the batch's kind from its first command. Raises :class:`InvalidArgument` if it holds another kind."""
        if batch.calls:
            raise InvalidArgument(
                f"A batch of {batch.kind} cannot contain {kind}. The batch is unchanged. Submit or cancel it first."
            )
        batch.kind = kind

    # ------------------------------------------------------------------------------------------- listings

    def _range(
        self, prefix: Text, start_key: Text, count: int, skip: bool, forward: bool
    ) -> tuple[tuple[int, bytes, bytes, bool], bool]:
        """Validate a range. Returns its database, prefix, start, skip and direction."""
        if self._batch is not None:
            raise InvalidArgument(
                "A batch cannot contain listings or counts. The batch is unchanged. Submit or cancel it first."
            )
        range_ = (self._database, to_bytes("prefix", prefix), to_bytes("start_key", start_key), bool(skip))
        check_call(("count", *range_, bool(forward), count), self._limits)
        return range_, bool(forward)

    def _list(
        self, kind: str, prefix: Text, start_key: Text, count: int, skip: bool, forward: bool, with_values: bool
    ) -> list[Any] | None:
        """Return the rows of a listing: keys, or pairs of key and value. None on failure."""
        found: list[Any] = []
        execute = self._executes[kind]
        try:
            range_, is_forward = self._range(prefix, start_key, count, skip, forward)
            scan = RangeScan(*range_, forward=is_forward, limit=count or None, with_values=with_values)
            for call in scan:
                page = scan.take(execute(*call))
                if with_values:
                    page = [(key, plain_payload(record, self._limit_bytes)) for key, record in page]
                found += page
        except KeyspaceError as error:
            self._fail(error)
            return None
        self._answered(kind)
        self.result = Result(_SUCCESS, self._connectivity, self._timeout, found, self._read_row)
        return found

    def _count(self, kind: str, prefix: Text, start_key: Text, count: int, skip: bool, forward: bool) -> int | None:
        """Return the number of rows of a listing. None on failure."""
        try:
            range_, is_forward = self._range(prefix, start_key, count, skip, forward)
            total = RangeCount(*range_, forward=is_forward, limit=count or None)
            for call in total:
                total.take(self._executes[kind](*call))
        except KeyspaceError as error:
            self._fail(error)
            return None
        self._succeed(total.number, lambda found: (Status.SUCCESS, self._text(b""), self._text(b"%d" % found)), kind)
        return total.number

    # ------------------------------------------------------------------------------------------- batches

    def begin(self) -> int:
        """Begin a batch: commands are queued until :meth:`submit` sends them together, and return None meanwhile.

        While a batch is open, ``result.command_status()`` says whether the last command was queued (``KEYSPACE_SUCCESS``) or
        refused (``KEYSPACE_API_ERROR``). A refused command leaves the batch unchanged. The first command decides whether the
        batch holds writes, safe reads or dirty reads.

        Returns:
            0, or ``KEYSPACE_API_ERROR`` if a batch is already open. That batch stays open.
        """
        if self._batch is not None:
            return self._misused("A batch is already open. Submit or cancel it first.")
        self._batch = _Batch()
        self.result = self._queued
        return _OK

    def submit(self) -> int:
        """Send the batch and wait for the answers. It is not atomic, and no command is applied twice.

        Returns:
            The transport status: ``KEYSPACE_SUCCESS`` if all commands were answered, whatever the answers,
            ``KEYSPACE_PARTIAL`` if some were, ``KEYSPACE_FAILURE`` if none was, ``KEYSPACE_API_ERROR`` without a batch.
            :attr:`result` has each command's status and value.
        """
        batch, self._batch = self._batch, None
        if batch is None:
            return self._misused("There is no batch to submit. Call begin() first.")
        answers, error = submit(self._executes[batch.kind or SAFE], batch.calls, batch.kind != WRITE, self._database)
        if error is None:
            self._answered(batch.kind)
            statuses = Statuses(Status.SUCCESS, Status.SUCCESS, self._connectivity, self._timeout)
        else:
            statuses = statuses_of_error(error)
            partial = any(answer is not error for answer in answers)
            statuses = statuses._replace(transport=Status.PARTIAL if partial else Status.FAILURE)
        self._connectivity = self._connectivity if statuses.connectivity is None else statuses.connectivity
        self._timeout = self._timeout if statuses.timeout is None else statuses.timeout
        calls = batch.calls
        self.result = Result(
            statuses,
            self._connectivity,
            self._timeout,
            range(len(calls)),
            lambda row: self._read_command((calls[row], answers[row])),
            error=error,
            of_batch=True,
        )
        if error is not None and self._raises:
            raise error
        return int(statuses.transport)

    def cancel(self) -> int:
        """Discard the batch without sending it. Returns 0, or ``KEYSPACE_API_ERROR`` without a batch."""
        if self._batch is None:
            return self._misused("There is no batch to cancel. Call begin() first.")
        self._batch = None
        return _OK

    def _misused(self, sentence: str) -> int:
        self._fail(InvalidArgument(sentence))
        return _API_ERROR


class Conversation(BaseClient):
    """The released name of :class:`BaseClient`, which stays among the bases of ``Client``."""
