"""Answers safe reads of popular keys from the process's memory, and asks the node for leases along with other calls."""

from collections.abc import Callable, Sequence
from operator import countOf
from typing import Any, Final

from django_keyspace.client import consistency
from django_keyspace.client.copies import Asked, Copies
from django_keyspace.client.embedded import Engine
from django_keyspace.client.remote import RemoteEngine
from django_keyspace.operations import UNCHANGED, WRITES
from django_keyspace.operations.provisional import LOOKUPS
from django_keyspace.protocol.link import NameWithExtra
from django_keyspace.store.records.tag_records import CHECK_TAGS, RESERVED_PREFIX, Copied

_SLOTS: Final = 65_521
"""An engine remembers, by the hash of their first key, whether so many reads have found their records.

A read that is likely to miss goes straight to the node, without the question. A wrong guess only costs a round trip.
"""


class LeasedEngine:
    """An engine whose ``get`` and ``get_many`` use copies where they can. All its reads are safe.

    Arguments:
        engine: runs the calls that need a node.
        remote: the lowest engine below it.
        database: the alias's database. Reads of others pass through.
        held_record: returns the record that the caller holds for a key, and whose fingerprint it sends with a ``get``.
    """

    reads_inline = False

    def __init__(
        self,
        engine: Engine,
        remote: RemoteEngine,
        database: int,
        copies: Copies,
        held_record: Callable[[bytes], bytes | None],
    ) -> None:
        self.engine = engine
        self.read = self.execute
        self.write = self._write
        self.close = engine.close
        self._held_record = held_record
        self._remote = remote
        self._database = database
        self._copies = copies
        self._was_found = bytearray(_SLOTS)

    def execute(self, name: str, *arguments: Any) -> Any:
        """Run an operation. Raises KeyspaceError."""
        # A lookup's arguments are the database, and its key or keys.
        is_own_lookup = name in LOOKUPS and arguments[0] == self._database
        if not is_own_lookup or not arguments[1]:
            if self._is_worth_asking(name):
                return self._ask(name, arguments)
            return self.engine.execute(name, *arguments)
        is_get = name == "get"
        slot = hash(arguments[1] if is_get else arguments[1][0]) % _SLOTS
        if self._was_found[slot] or self._copies.wants_renewal():
            result = self._from_memory(name, arguments[1])
            if result is not None:
                return result
            result = self._ask(name, arguments)
        else:
            result = self.engine.execute(name, *arguments)
        self._was_found[slot] = result is not None if is_get else None not in result
        return result

    async def aexecute(self, name: str, *arguments: Any) -> Any:
        """Async version of :meth:`execute`."""
        # A lookup's arguments are the database, and its key or keys.
        is_own_lookup = name in LOOKUPS and arguments[0] == self._database
        if not is_own_lookup or not arguments[1]:
            if self._is_worth_asking(name):
                return await self._aask(name, arguments)
            return await self.engine.aexecute(name, *arguments)
        is_get = name == "get"
        slot = hash(arguments[1] if is_get else arguments[1][0]) % _SLOTS
        if self._was_found[slot] or self._copies.wants_renewal():
            result = self._from_memory(name, arguments[1])
            if result is not None:
                return result
            result = await self._aask(name, arguments)
        else:
            result = await self.engine.aexecute(name, *arguments)
        self._was_found[slot] = result is not None if is_get else None not in result
        return result

    def _write(self, name: str, *arguments: Any) -> Any:
        """Fast path: :meth:`execute` for a write."""
        return self._ask(name, arguments) if self._copies.wants_renewal() else self.engine.execute(name, *arguments)

    def _ask(self, name: str, arguments: Sequence[Any]) -> Any:
        """Run a call that carries the question, and apply its grant."""
        asking = NameWithExtra(name)
        asking.call, asked = self._copies.ask(must_report=name == "status")
        result = self.engine.execute(asking, *arguments)
        if asking.reply is not None:
            self._apply(asked, asking, arguments, result)
        return result

    async def _aask(self, name: str, arguments: Sequence[Any]) -> Any:
        """Async version of :meth:`_ask`."""
        asking = NameWithExtra(name)
        asking.call, asked = self._copies.ask(must_report=name == "status")
        result = await self.engine.aexecute(asking, *arguments)
        if asking.reply is not None:
            self._apply(asked, asking, arguments, result)
        return result

    def _from_memory(self, name: str, key_or_keys: Any) -> bytes | list[bytes] | None:
        """Return the result of a ``get`` or a ``get_many``, or None if the node has to be asked."""
        copies = self._copies
        result: bytes | list[bytes] | None
        if name == "get":
            result = copies.get(key_or_keys)
            if result is None:
                return None
            if type(result) is not Copied:
                copies.hits += 1
        else:
            result = copies.get_many(key_or_keys)
            if result is None:
                return None
            # As on the node, the package's own reads of tag records do not count.
            if not key_or_keys[-1].startswith(RESERVED_PREFIX):
                copies.hits += len(result) - countOf(map(type, result), Copied)
        if consistency.current_session() is not None:
            self._tell_session()
        return result

    def _tell_session(self) -> None:
        """Keep this reader's later reads at the ``session`` level from showing an earlier state than the copies."""
        cluster = self._remote.cluster
        if cluster is not None and cluster.id is not None:
            consistency.note_seen(cluster.id, consistency.process.index(cluster.id))

    def _is_worth_asking(self, name: str) -> bool:
        """Return whether a call that looks up no key should carry the question too."""
        if name in WRITES:
            return self._copies.wants_renewal()
        return name == "status" and self._copies.has_unreported_reads  # its hit ratio should include them

    def _apply(self, asked: Asked, asking: NameWithExtra, arguments: Sequence[Any], result: Any) -> None:
        """Apply the grant that has come with a call's result."""
        if asking == "get":
            key = arguments[1]
            record = self._record_with_fingerprint(key, arguments[2]) if result == UNCHANGED else result
            self._copies.apply(asked, asking.reply, (key,), (record,))
        elif asking == "get_many":
            self._copies.apply(asked, asking.reply, arguments[1], result)
        else:
            self._copies.apply(asked, asking.reply)

    def _record_with_fingerprint(self, key: bytes, fingerprint: bytes) -> bytes | None:
        """Return the record that the node has called unchanged, unless another thread has replaced it meanwhile."""
        record = self._held_record(key)
        return record if record and record.startswith(fingerprint.removeprefix(CHECK_TAGS)) else None
