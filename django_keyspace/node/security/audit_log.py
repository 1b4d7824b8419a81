"""Logs who did what: failed logins, changes of members, and requests to clear a database."""

import asyncio
import logging
from collections.abc import Hashable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from django_keyspace._utils.quoting import printable
from django_keyspace.node.settings.config import format_address
from django_keyspace.operations import BLOCKS, Call, unwrap_once

logger = logging.getLogger("django_keyspace.node.audit")

INTERVAL_S: Final = 60.0
EVENTS_MAX: Final = 20
"""The different events of one topic that are logged in an interval. A stranger may have any number of addresses."""
LINE_CHARACTERS_MAX: Final = 600
_MEMBER_REQUESTS: Final = frozenset({"change_member", "move_member", "transfer_leadership", "found_cluster"})
AUDITED: Final = frozenset({"clear", "clear_slice", *BLOCKS, *_MEMBER_REQUESTS})
"""The operations that :meth:`AuditLog.request` has to see."""


class Caller(NamedTuple):
    """The other end of a connection to this node.

    Attributes:
        host: its IP address; empty if it has none.
        port: the port of this node that it has connected to; 0 for the Unix socket.
        text: its address and that port, for messages.
    """

    host: str
    port: int
    text: str


UNKNOWN_CALLER: Final = Caller("", 0, "an unknown address")


def caller_at(remote: Any, local: Any) -> Caller:
    """Return the caller, given the addresses of both ends of its socket."""
    if isinstance(local, str):
        return Caller("", 0, "the Unix socket")
    if not remote or not local:  # the connection was reset before the node looked at it
        return UNKNOWN_CALLER
    host, remote_port, *_ = remote
    _, port, *_ = local
    return Caller(host, port, f"{format_address(host, remote_port)} on port {port}")


def caller_of(transport: asyncio.BaseTransport) -> Caller:
    """Return the caller of a connection that is still open."""
    return caller_at(transport.get_extra_info("peername"), transport.get_extra_info("sockname"))


@dataclass(slots=True)
class _Event:
    """An event that was logged in the current interval, and how often it has happened."""

    line: str
    times: int = 0


class _Topic:
    """Logs an event at once, and counts its repetitions until the interval ends.

    Each topic has its own limit, so that a flood of failed logins hides no change.
    """

    def __init__(self, level: int, name: str) -> None:
        self._level = level
        self._name = name
        self._events: dict[Hashable, _Event] = {}
        self._unlogged_count = 0

    def note(self, caller: Caller, kind: Hashable, message: str, times: int = 1) -> None:
        """Log an event if it is the first of its kind in the current interval, and count it.

        Events with the same ``kind``, from one host to one port, are repetitions. When the interval ends, their number
        is logged.

        Arguments:
            times: what to add to that number. With 0, a new event is logged, but not counted.
        """
        key = caller.host, caller.port, kind
        # The first event starts the interval.
        if not self._events:
            asyncio.get_running_loop().call_later(INTERVAL_S, self._end_interval)
        if key not in self._events:
            if len(self._events) >= EVENTS_MAX:
                self._unlogged_count += times
                return
            line = printable(message, LINE_CHARACTERS_MAX)
            self._events[key] = _Event(line)
            logger.log(self._level, "%s", line)
        self._events[key].times += times

    def _end_interval(self) -> None:
        """Log how often the events were repeated, and how many exceeded the limit. Then forget them."""
        for event in self._events.values():
            if event.times > 1:
                logger.log(self._level, "%d times in the last minute, from the same host: %s", event.times, event.line)
        if self._unlogged_count:
            logger.log(self._level, "%d more %s in the last minute were not logged.", self._unlogged_count, self._name)
        self._events.clear()
        self._unlogged_count = 0


class AuditLog:
    """Writes one printable line for each event, at a limited rate. Call it on the thread of an event loop."""

    def __init__(self) -> None:
        self._logins = _Topic(logging.WARNING, "failed logins")
        self._members = _Topic(logging.INFO, "requests to change the members")
        self._clears = _Topic(logging.INFO, "requests to clear a database")

    def failed_login(self, caller: Caller, reason: str, kind: Hashable = None) -> None:
        """Log a failed login.

        Arguments:
            caller: who has tried it.
            reason: why it failed. It must not quote a password or a token, since a wrong one may be nearly right.
            kind: identifies repetitions in place of the reason, if the caller has a say in its text.
        """
        self._logins.note(caller, kind or reason, f"Failed login from {caller.text}: {reason}")

    def join_request(self, caller: Caller, node: str, address: str) -> None:
        """Log that a node has asked to become a member."""
        self._members.note(caller, node, f"Request from {caller.text} to join as {node} at {address}.")

    def request(self, caller: Caller, process: str, call: Call) -> None:
        """Log a validated call if it clears a database or changes the members.

        It is logged before it runs, because a call that fails or is interrupted may have had its effect.

        Arguments:
            caller: who has sent it.
            process: the name that the client has given itself, or an empty string.
            call: any call.
        """
        call = unwrap_once(call)
        sender = f"{caller.text} ({process})" if process else caller.text
        if call[0] in _MEMBER_REQUESTS:
            action = _member_action(call)
            self._members.note(caller, action, f"Request from {sender} to {action}.")
            return
        # One clear() sends many slices and then the clear itself, which is the one to count.
        times = 0 if call[0] == "clear_slice" else 1
        for action in _clear_actions(call):
            self._clears.note(caller, action, f"Request from {sender} to {action}.", times)


def log_registrations(before: Mapping[str, str], now: Mapping[str, str]) -> None:
    """Log the nodes that have joined or left a log in etcd, given the addresses of its nodes by id.

    Such nodes send no request to another node. No limit is needed, since only a client that may write the log can register.
    """
    for node in sorted(before.keys() - now.keys()):
        logger.info("%s", printable(f"Node {node} at {before[node]} is no longer registered in etcd."))
    for node in sorted(now.keys() - before.keys()):
        logger.info("%s", printable(f"Node {node} at {now[node]} is registered in etcd."))


def _member_action(call: Call) -> str:
    match call:
        case "change_member", change, member:
            return f"{change} the member {member}"
        case "move_member", member, address:
            return f"move the member {member} to {address}"
        case "transfer_leadership", member:
            return f"transfer the leadership to {member or 'another voter'}"
    return "convert this node to a cluster"


def _clear_actions(call: Call) -> Iterator[str]:
    """Describe what a call clears, such as "clear all records of databases 0, 1".

    The databases share a line, or one ``FLUSHALL`` would use up the limit of events.
    """
    databases_by_scope: dict[str, set[int]] = {}
    for scope, database in _clears_in([call]):
        databases_by_scope.setdefault(scope, set()).add(database)
    for scope, numbers in databases_by_scope.items():
        noun = "database" if len(numbers) == 1 else "databases"
        listed = ", ".join(map(str, sorted(numbers)))
        yield f"clear {scope} of {noun} {listed}"


def _clears_in(calls: Iterable[Call]) -> Iterator[tuple[str, int]]:
    """Yield a pair for each clear among the calls: which records it deletes, in words, and the number of its database.

    The calls inside a ``batch`` or ``atomic`` block are searched too.
    """
    for call in calls:
        # A call is a tuple of an operation's name and its arguments. The last argument of a block is its calls.
        name = call[0]
        if name not in AUDITED:
            continue
        if name in BLOCKS:
            yield from _clears_in(call[-1])
        elif name == "clear":
            _, database, everything = call
            yield "all records" if everything else "the evictable records", database
        elif name == "clear_slice":
            _, database, _ = call
            yield "the evictable records", database
