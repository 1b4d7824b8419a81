"""Fences copies of a member's data folder out of its cluster.

A copied folder has the member's id, votes and log. If both the member and the copy took part, one disk would count twice, and
votes would be forgotten. Two records tell them apart:

==============  =======================================================================================================
``place.json``  in the member's folder: the address and host of its last start, and a random number for each start
``met.json``    in the folders of the others: the last start of each member that they have linked to
==============  =======================================================================================================

- A folder that is started on another address is a copy, or was moved: see ``relocation.py``.
- A folder that lacks the last start that another member remembers is an older copy. Its node exits.

Folders of earlier releases have no ``place.json``. Their nodes start as they are, and get one.
"""

import json
import logging
import secrets
import socket
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from time import monotonic
from typing import Any, Final

from django_keyspace.exceptions import DiskFailed, NoSpace, PeerRefused
from django_keyspace.node.io.disk import Disk, read_file, replace_file

logger = logging.getLogger("django_keyspace.node")

PLACE_FILE: Final = "place.json"
MET_FILE: Final = "met.json"
STARTS_KEPT: Final = 2_000
DOUBLE_S: Final = 60.0
"""How long a duplicate of a member is reported after it was last seen."""
SILENCE_S: Final = 4.0
"""A silently broken link is closed within this time."""
_START_BYTES: Final = 4


class StaleFolder(PeerRefused):
    """This node's folder is an older copy: its member has run elsewhere since the copy was made."""


@dataclass(frozen=True, slots=True)
class StartHistory:
    """The node's last address, and the starts that its folder has recorded.

    Attributes:
        address: the address at which other nodes reached it.
        host: the name of its machine, for messages.
        starts: an id of each start, oldest first: a counter, a dot and random digits.
        is_moved: whether the cluster has yet to learn of this address.
    """

    address: str
    host: str = ""
    starts: tuple[str, ...] = ()
    is_moved: bool = False

    @property
    def start(self) -> str:
        """The id of the last start, empty if there was none."""
        return self.starts[-1] if self.starts else ""

    def started(self, address: str, host: str, digits: str, *, is_moved: bool = False) -> StartHistory:
        """Return the record after another start."""
        start = f"{_start_counter(self.start) + 1}.{digits}"
        return StartHistory(address, host, (*self.starts, start)[-STARTS_KEPT:], is_moved)

    def has_seen(self, start: str) -> bool:
        """Return False if the node has had a start that this folder does not know."""
        if start in self.starts:
            return True
        if not self.starts:
            return False
        # Starts before the oldest recorded one cannot be checked. A malformed id has the number 0.
        oldest = self.starts[0]
        return 0 < _start_counter(start) < _start_counter(oldest)


def _start_counter(start: str) -> int:
    """Return the counter in the id of a start, or 0 if the id is malformed."""
    counter = start.partition(".")[0]
    return int(counter) if counter.isascii() and counter.isdigit() else 0


def read_start_history(disk: Disk) -> StartHistory | None:
    """Return a folder's record of its starts, or None if it is missing or unreadable."""
    record = _read_json(disk, PLACE_FILE)
    try:
        if not record:
            return None
        starts = tuple(map(str, record["starts"]))
        return StartHistory(
            address=str(record["address"]),
            host=str(record["host"]),
            starts=starts,
            is_moved=record.get("is_moved") is True,
        )
    except KeyError, TypeError:
        logger.warning("%s is invalid and will be rewritten", PLACE_FILE)
        return None


def write_start_history(disk: Disk, history: StartHistory) -> None:
    """Save the record durably. Raises :class:`NoSpace` or :class:`DiskFailed`."""
    replace_file(disk, PLACE_FILE, json.dumps(asdict(history)).encode() + b"\n")


def _read_json(disk: Disk, name: str) -> dict[str, Any]:
    """Return the object in a JSON file. It is empty if the file is missing or does not hold an object."""
    try:
        content = json.loads(read_file(disk, name)) if disk.exists(name) else {}
    except ValueError:
        content = {}
    return content if isinstance(content, dict) else {}


def new_digits() -> str:
    """Return the random part of a start's id."""
    return secrets.token_hex(_START_BYTES)


class Fence:
    """A member's own start, and the last starts of the others.

    Arguments:
        disk: the node's disk; None keeps everything in memory.
        history: the record of this node's starts. Without one, the node is treated like one of an earlier release.
        save: runs the function that writes ``met.json``, which waits for the disk.
    """

    def __init__(
        self,
        disk: Disk | None = None,
        history: StartHistory | None = None,
        save: Callable[[Callable[[], None]], object] = lambda write: write(),
    ) -> None:
        self._disk = disk
        self._save = save
        self.history = history
        self._last_starts = (
            {key: str(value) for key, value in _read_json(disk, MET_FILE).items()} if disk is not None else {}
        )

    @classmethod
    def begin(
        cls,
        disk: Disk,
        address: str,
        save: Callable[[Callable[[], None]], object] = lambda write: write(),
        *,
        is_moved: bool = False,
        digits: str = "",
    ) -> Fence:
        """Record another start on a disk, durably, and return the fence of this start.

        Arguments:
            disk: the node's disk.
            address: where other nodes reach the node.
            save: see :class:`Fence`.
            is_moved: whether the cluster has yet to learn of this address.
            digits: the random part of the start's id; generated if empty.
        Raises:
            DiskFailed: the record could not be written.
        """
        previous = read_start_history(disk) or StartHistory(address)
        history = previous.started(address, socket.gethostname(), digits or new_digits(), is_moved=is_moved)
        try:
            write_start_history(disk, history)
        except NoSpace as error:
            # A node must start on a full disk to serve reads and deletes, so it reuses its previous start.
            logger.warning("Could not record this start: %s", error)
            history = replace(previous, address=address, is_moved=is_moved)
        return cls(disk, history, save)

    @property
    def start(self) -> str:
        """The id of this start, empty without a record."""
        return self.history.start if self.history is not None else ""

    def last_start(self, member: str) -> str:
        """Return the last start of another member that this node has linked to, or an empty string."""
        return self._last_starts.get(member, "")

    def met(self, member: str, start: str) -> None:
        """Remember the start of a member that has linked to this node."""
        if not start or self._last_starts.get(member) == start:
            return
        self._last_starts[member] = start
        if self._disk is not None:
            content = json.dumps(self._last_starts).encode() + b"\n"
            self._save(lambda: self._write_met(content))

    def _write_met(self, content: bytes) -> None:
        try:
            if self._disk is not None:
                replace_file(self._disk, MET_FILE, content)
        except (NoSpace, DiskFailed) as error:
            logger.warning("Could not record the last starts of the other members: %s", error)

    def require_newest(self, start: str, own: str, by: str) -> None:
        """Check this node's folder against what another member remembers of it.

        Arguments:
            start: the last start of this node that the other member has seen; empty if it has seen none.
            own: this node's name.
            by: the other member's name.
        Raises:
            StaleFolder: the folder does not know that start.
        """
        if start and self.history is not None and not self.history.has_seen(start):
            raise StaleFolder(
                f"The data folder of node {own} is an older copy: node {by} has seen a later start of this member, from another "
                "copy of the folder. This one lacks later votes and writes, so it must not take part."
            )


class DuplicateMembers:
    """Tracks members whose identity is used by two processes."""

    def __init__(self) -> None:
        # By member id: where the duplicate runs, when it was first seen, and when it was last seen.
        self._seen: dict[str, tuple[str, float, float]] = {}

    def note(self, member: str, address: str, host: str, *, is_sure: bool = False) -> None:
        """Record a second process with a member's identity.

        Arguments:
            member: its id.
            address, host: where the second process is.
            is_sure: whether both are certainly running. Otherwise the first may have died silently, so the second is reported
                only if it keeps connecting.
        """
        now_s = monotonic()
        _, first_seen_s, last_seen_s = self._seen.get(member, ("", now_s, now_s))
        # An old sighting has nothing to do with this one.
        if now_s - last_seen_s > DOUBLE_S:
            first_seen_s = now_s
        location = f"{address} on {host}" if host else address
        # recent() reports a duplicate once its sightings span some seconds. With minus infinity, they do at once.
        self._seen[member] = location, float("-inf") if is_sure else first_seen_s, now_s

    def recent(self) -> dict[str, str]:
        """Return where each duplicate runs that was seen within the last minute, by member id."""
        now_s = monotonic()
        return {
            member: location
            for member, (location, first_seen_s, last_seen_s) in self._seen.items()
            if now_s - last_seen_s < DOUBLE_S and last_seen_s - first_seen_s > SILENCE_S
        }
