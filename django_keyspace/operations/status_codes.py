"""The status codes of Scalien Keyspace, as one table, and how our errors map to them.

The codes follow "Status codes" in Keyspace's Python API documentation. ``cache.last_status`` and the Keyspace client report
them.
"""

from enum import IntEnum
from typing import Final, NamedTuple

from django_keyspace import exceptions


class Status(IntEnum):
    """The outcome of a command, with Scalien Keyspace's numbers."""

    SUCCESS = 0
    """The command was carried out."""
    API_ERROR = -1
    """The call itself was wrong: a key too long, a bad argument. Nothing was sent."""
    PARTIAL = -101
    """Some commands of a batch were answered, some were not."""
    FAILURE = -102
    """No command of a batch was answered."""
    NOMASTER = -201
    """Nodes answer, but there is no leader."""
    NOCONNECTION = -202
    """No node answers."""
    MASTER_TIMEOUT = -301
    """No leader was found within the leader timeout."""
    GLOBAL_TIMEOUT = -302
    """The call timed out."""
    NOSERVICE = -401
    """The command could not be served."""
    FAILED = -402
    """The command ran and failed, for example on a missing key or a failed comparison."""


_STATUS_BY_ERROR: tuple[tuple[type[exceptions.KeyspaceError], Status], ...] = (
    (exceptions.MissingKey, Status.FAILED),
    (exceptions.NotANumber, Status.FAILED),
    (exceptions.NumberOverflow, Status.FAILED),
    (exceptions.WrongType, Status.FAILED),
    (exceptions.ConditionFailed, Status.FAILED),
    (exceptions.LocalError, Status.API_ERROR),
    (exceptions.ConfigurationError, Status.API_ERROR),
    (exceptions.KeyspaceError, Status.NOSERVICE),
)


def status_of_error(error: exceptions.KeyspaceError) -> Status:
    """Return the command status for an error of this package."""
    return next(status for cls, status in _STATUS_BY_ERROR if isinstance(error, cls))


_SUCCESS, _FAILED = Status.SUCCESS, Status.FAILED  # a member of an enum is slow to look up
_SEQUENCES = (list, tuple)


def status_of_answer(result: object) -> Status:
    """Return the command status for an operation's result: FAILED if it found nothing or its condition failed."""
    if result is None or result is False:
        return _FAILED
    if isinstance(result, _SEQUENCES) and len(result) == 2:
        # cas and atomic answer a pair whose first part tells whether their conditions held.
        return _FAILED if result[0] is False else _SUCCESS
    return _SUCCESS


class Statuses(NamedTuple):
    """The four statuses of a call, as Keyspace has them.

    Attributes:
        command: the outcome of the command.
        transport: whether it was sent and answered.
        connectivity: whether a leader was found; None leaves the previous status.
        timeout: which timeout elapsed, if any; None leaves the previous status.
    """

    command: Status
    transport: Status = Status.SUCCESS
    connectivity: Status | None = Status.SUCCESS
    timeout: Status | None = Status.SUCCESS


class _Outage(NamedTuple):
    """The statuses for a class of errors. With ``only_if_reached``, they apply only if a node has answered."""

    error_class: type[exceptions.KeyspaceError]
    only_if_reached: bool
    transport: Status
    connectivity: Status
    timeout: Status


_OUTAGES: Final = (
    _Outage(exceptions.NoSpace, False, Status.SUCCESS, Status.SUCCESS, Status.SUCCESS),
    _Outage(exceptions.LockTimeout, False, Status.FAILURE, Status.SUCCESS, Status.GLOBAL_TIMEOUT),
    _Outage(exceptions.NoLeader, True, Status.FAILURE, Status.NOMASTER, Status.MASTER_TIMEOUT),
    _Outage(exceptions.NoLeader, False, Status.FAILURE, Status.NOCONNECTION, Status.MASTER_TIMEOUT),
    _Outage(exceptions.DeadlineExceeded, True, Status.FAILURE, Status.SUCCESS, Status.GLOBAL_TIMEOUT),
    _Outage(exceptions.DeadlineExceeded, False, Status.FAILURE, Status.NOCONNECTION, Status.GLOBAL_TIMEOUT),
    _Outage(exceptions.TooStale, False, Status.FAILURE, Status.SUCCESS, Status.SUCCESS),
    _Outage(exceptions.Overloaded, False, Status.FAILURE, Status.SUCCESS, Status.SUCCESS),
    _Outage(exceptions.NoConnection, True, Status.FAILURE, Status.NOMASTER, Status.SUCCESS),
    _Outage(exceptions.TransportError, False, Status.FAILURE, Status.NOCONNECTION, Status.SUCCESS),
    _Outage(exceptions.KeyspaceError, False, Status.FAILURE, Status.SUCCESS, Status.SUCCESS),
)
"""The first row that applies to an error gives its statuses."""


def statuses_of_error(error: exceptions.KeyspaceError) -> Statuses:
    """Return the four statuses (command, transport, connectivity, timeout) of a call that raised an error."""
    command = status_of_error(error)
    if command is Status.FAILED:
        # The command ran, so the other three statuses are SUCCESS.
        return Statuses(command)
    if command is Status.API_ERROR:
        # Nothing was sent. None leaves the previous statuses of connectivity and timeout.
        return Statuses(command, Status.FAILURE, None, None)
    cause: BaseException = error
    if isinstance(error, exceptions.UnknownOutcome) and error.__cause__ is not None:
        cause = error.__cause__  # this tells why the outcome is unknown
    has_reached_node = getattr(cause, "reached", False)
    # The first row of the table that applies gives the other statuses. Its last row matches any error of this package.
    matching_outages = [row for row in _OUTAGES if isinstance(cause, row.error_class)]
    outage = next(row for row in matching_outages if has_reached_node or not row.only_if_reached)
    timeout = outage.timeout
    # If the search for a leader took all the call's time, Keyspace reports the call's own timeout.
    if timeout is Status.MASTER_TIMEOUT and getattr(cause, "took_all", False):
        timeout = Status.GLOBAL_TIMEOUT
    return Statuses(command, outage.transport, outage.connectivity, timeout)


def str_status(status: int) -> str | None:
    """Return Scalien Keyspace's name for a status code, such as ``KEYSPACE_SUCCESS``, or None if the code is unknown."""
    try:
        return f"KEYSPACE_{Status(status).name}"
    except ValueError:
        return None
