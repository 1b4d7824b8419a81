"""The base class of the Keyspace client: batches, paging, results and statuses.

As in the original, a failed method returns None, and ``client.result`` holds the statuses and rows of the last call.
Each command has a *kind*: a write, a safe read, or a dirty read, which may be stale. A *call* is an operation for the
store, as the tuple ``(name, *arguments)``.

``django_keyspace/keyspace/__init__.py`` has the commands themselves. Source: the original's Python API documentation.
"""

import functools
import inspect
import os
from collections.abc import Callable, Sequence
from typing import Any, Concatenate, Final

from django_keyspace.exceptions import ConfigurationError, InvalidArgument, KeyspaceError
from django_keyspace.keyspace.batches import is_pair, submit
from django_keyspace.keyspace.commands import OUTCOMES, Text, execute_write, key_of, plain_payload, to_bytes, to_text
from django_keyspace.keyspace.node_discovery import Master
from django_keyspace.keyspace.result import Result, Row
from django_keyspace.operations import Call, check_call
from django_keyspace.operations.range_scans import RangeCount, RangeScan
from django_keyspace.operations.status_codes import Status, Statuses, status_of_error, statuses_of_error
from django_keyspace.protocol.locations import client_database

WRITE: Final = "writes"
SAFE: Final = "safe reads"
DIRTY: Final = "dirty reads"

_OK: Final = int(Status.SUCCESS)
_API_ERROR: Final = int(Status.API_ERROR)
_SUCCESS: Final = Statuses(Status.SUCCESS)


class _Batch:
    """The commands between ``begin()`` and ``submit()``. ``kind`` is empty until the first one is queued."""

    __slots__ = ("calls", "kind")

    def __init__(self) -> None:
        self.kind = ""
        self.calls: list[Call] = []
        """The queued operations. A ``set`` may be just a pair of key and value."""


def command[R, C: BaseClient, **P](
    kind: str, convert: Callable[[Any, bytes], R]
) -> Callable[[Callable[Concatenate[C, P], Call]], Callable[Concatenate[C, P], R | None]]:
    """Turn a method that builds a call into a client method that runs the call, or queues it if a batch is open.

    The new method updates ``client.result``. It returns the command's value, or None if it was queued or has failed.

    Arguments:
        kind: ``WRITE``, ``SAFE`` or ``DIRTY``. Commands of different kinds cannot be in one batch.
        convert: converts the bytes of the command's value to the method's return value.
    """

    def decorate(
        build_call: Callable[Concatenate[C, P], Call],
    ) -> Callable[Concatenate[C, P], R | None]:
        @functools.wraps(build_call)
        def method(self: C, /, *args: P.args, **kwargs: P.kwargs) -> R | None:
            try:
                call = build_call(self, *args, **kwargs)
                batch = self._batch
                if batch is not None:
                    # The first command decides the batch's kind. For a later command of another kind, this raises.
                    if batch.kind != kind:
                        self._set_batch_kind(batch, kind)
                    batch.calls.append(call)
                    self.result = self._queued_result
                    return None
                reply = self._executors[kind](*call)
                # Raises for a reply that the original counts as a failure, such as a missing key.
                payload = OUTCOMES[call[0]](call, reply, self._limit_bytes)
            except KeyspaceError as error:
                self._record_failure(error, kind)
                return None
            self._record_success((call, reply), self._command_row, kind)
            return convert(self, payload)

        # help() and the manual must show what the client method returns, not the call that it builds.
        signature = inspect.signature(build_call)
        untyped_method: Any = method
        untyped_method.__signature__ = signature.replace(return_annotation=_RETURN_ANNOTATIONS[convert])
        return method

    return decorate


def zero(client: BaseClient, payload: bytes) -> int:
    """Return 0, as the original does after a successful write."""
    return _OK


def text(client: BaseClient, payload: bytes) -> Text:
    return client._text(payload)


def integer(client: BaseClient, payload: bytes) -> int:
    return int(payload)


_RETURN_ANNOTATIONS: Final[dict[Any, str]] = {zero: "int | None", text: "str | bytes | None", integer: "int | None"}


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
        database: int | None,
        decode: bool,
        raise_errors: bool,
        options: dict[str, Any],
    ) -> None:
        self._master = Master(nodes, options)
        database = client_database(self._master.database, "database", database)
        database_count = self._master.limits.databases
        if type(database) is not int or not 0 <= database < database_count:
            raise ConfigurationError(f"There is no database {database!r}: there are {database_count}, numbered from 0.")
        self.result: Result | None = None
        # The function that runs a call, for each kind of command.
        self._executors: dict[str, Callable[..., Any]] = {
            WRITE: functools.partial(execute_write, self._master.execute, self._master.limits.value_bytes_max),
            SAFE: self._master.execute,
            DIRTY: self._master.execute_dirty,
        }
        self._limits = self._master.limits
        self._limit_bytes = self._limits.value_bytes_max
        self._database = database
        self._text: Callable[[bytes], Text] = to_text if decode else bytes
        self._raises_errors = bool(raise_errors)
        self._batch: _Batch | None = None
        # These two statuses outlast a call: one that is refused before it is sent reports the previous ones.
        self._connectivity_status = self._timeout_status = Status.SUCCESS
        # Shared by all queued commands, which have no rows.
        self._queued_result = Result(_SUCCESS, Status.SUCCESS, Status.SUCCESS)

    def _command_row(self, call_and_reply: tuple[Call, Any]) -> Row:
        """Return the status, key and value that ``result`` shows for a command.

        The reply may be the command's error.
        """
        call, reply = call_and_reply
        if is_pair(call):
            # A batch may hold a set as just its key and value.
            call = ("set", self._database, *call, None, "always")
        key = self._text(key_of(call))
        try:
            if isinstance(reply, KeyspaceError):
                raise reply
            return Status.SUCCESS, key, self._text(OUTCOMES[call[0]](call, reply, self._limit_bytes))
        except KeyspaceError as error:
            return status_of_error(error), key, None

    def _listing_row(self, row: bytes | tuple[bytes, bytes]) -> Row:
        """Return status, key and value of a row of a listing."""
        if isinstance(row, bytes):
            return Status.SUCCESS, self._text(row), self._text(b"")
        return Status.SUCCESS, self._text(row[0]), self._text(row[1])

    def _record_success(self, row: Any, convert_row: Callable[[Any], Row], kind: str) -> None:
        """Record a result with one row.

        ``convert_row`` makes its status, key and value when the caller asks for them.
        """
        self._update_statuses(kind)
        self.result = Result(_SUCCESS, self._connectivity_status, self._timeout_status, (row,), convert_row)

    def _update_statuses(self, kind: str) -> None:
        """Update the statuses after a reply. Only a dirty read can succeed without a leader."""
        self._timeout_status = Status.SUCCESS
        has_leader = kind != DIRTY or self._master.has_leader
        self._connectivity_status = Status.SUCCESS if has_leader else Status.NOMASTER

    def _record_failure(self, error: KeyspaceError, kind: str = SAFE) -> None:
        """Record an error in the result, and raise it if the client is set to raise."""
        statuses = statuses_of_error(error)
        # They are None for an invalid argument, which says nothing about the connection.
        if statuses.connectivity is not None and statuses.timeout is not None:
            self._connectivity_status = statuses.connectivity
            self._timeout_status = statuses.timeout
        if statuses.command is Status.FAILED:  # a node has answered, as for a missing key, but need not have a leader
            self._update_statuses(kind)
        self.result = Result(statuses, self._connectivity_status, self._timeout_status, error=error)
        if self._raises_errors:
            raise error

    def _validate_call(self, *call: Any) -> Call:
        check_call(call, self._limits)
        return call

    def _set_batch_kind(self, batch: _Batch, kind: str) -> None:
        """Set the batch's kind from its first command. Raises :class:`InvalidArgument` if it holds another kind."""
        if batch.calls:
            raise InvalidArgument(
                f"A batch of {batch.kind} cannot contain {kind}. The batch is unchanged. Submit or cancel it first."
            )
        batch.kind = kind

    # ------------------------------------------------------------------------------------------- listings

    def _validate_range(
        self, prefix: Text, start_key: Text, count: int, skip: bool, forward: bool
    ) -> tuple[tuple[int, bytes, bytes, bool], bool]:
        """Validate the arguments of a listing or count.

        Returns ``(database, prefix, start_key, skip)``, and ``forward``.
        """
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
        """Read a listing page by page, and record it in ``result``.

        Returns the keys, or pairs of key and value if ``with_values`` is true. Returns None on failure.
        """
        rows: list[Any] = []
        execute = self._executors[kind]
        try:
            key_range, is_forward = self._validate_range(prefix, start_key, count, skip, forward)
            scan = RangeScan(*key_range, forward=is_forward, limit=count or None, with_values=with_values)
            for call in scan:
                page = scan.take(execute(*call))
                if with_values:
                    page = [(key, plain_payload(record, self._limit_bytes)) for key, record in page]
                rows += page
        except KeyspaceError as error:
            self._record_failure(error)
            return None
        self._update_statuses(kind)
        self.result = Result(_SUCCESS, self._connectivity_status, self._timeout_status, rows, self._listing_row)
        return rows

    def _count(self, kind: str, prefix: Text, start_key: Text, count: int, skip: bool, forward: bool) -> int | None:
        """Return the number of keys in a range, and record it in ``result``. Returns None on failure."""
        try:
            key_range, is_forward = self._validate_range(prefix, start_key, count, skip, forward)
            counter = RangeCount(*key_range, forward=is_forward, limit=count or None)
            # A long range is counted in parts. The counter yields the operation for each, and take() adds its result.
            for call in counter:
                counter.take(self._executors[kind](*call))
        except KeyspaceError as error:
            self._record_failure(error)
            return None
        # The result has one row, with an empty key and the number as its value.
        self._record_success(
            counter.number, lambda number: (Status.SUCCESS, self._text(b""), self._text(b"%d" % number)), kind
        )
        return counter.number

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
            return self._report_misuse("A batch is already open. Submit or cancel it first.")
        self._batch = _Batch()
        self.result = self._queued_result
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
            return self._report_misuse("There is no batch to submit. Call begin() first.")
        # This is batches.submit(), whose third argument says that the calls are reads. An empty batch has no kind, and
        # sends nothing.
        replies, error = submit(self._executors[batch.kind or SAFE], batch.calls, batch.kind != WRITE, self._database)
        if error is None:
            self._update_statuses(batch.kind)
            statuses = Statuses(Status.SUCCESS, Status.SUCCESS, self._connectivity_status, self._timeout_status)
        else:
            statuses = statuses_of_error(error)
            # The error that stopped the batch stands in for the reply of each command that got none.
            is_partial = any(reply is not error for reply in replies)
            statuses = statuses._replace(transport=Status.PARTIAL if is_partial else Status.FAILURE)
        # None means that the previous status still applies.
        self._connectivity_status = (
            self._connectivity_status if statuses.connectivity is None else statuses.connectivity
        )
        self._timeout_status = self._timeout_status if statuses.timeout is None else statuses.timeout
        calls = batch.calls
        self.result = Result(
            statuses,
            self._connectivity_status,
            self._timeout_status,
            # The rows are only indexes, so that a reply is not converted until the caller reads it.
            range(len(calls)),
            lambda index: self._command_row((calls[index], replies[index])),
            error=error,
            of_batch=True,
        )
        if error is not None and self._raises_errors:
            raise error
        return int(statuses.transport)

    def cancel(self) -> int:
        """Discard the batch without sending it. Returns 0, or ``KEYSPACE_API_ERROR`` without a batch."""
        if self._batch is None:
            return self._report_misuse("There is no batch to cancel. Call begin() first.")
        self._batch = None
        return _OK

    def _report_misuse(self, message: str) -> int:
        self._record_failure(InvalidArgument(message))
        return _API_ERROR


class Conversation(BaseClient):
    """The released name of :class:`BaseClient`, which stays among the bases of ``Client``."""
