"""What etcd keeps, as a plain data structure: keys with revisions, leases, history and quota. No time, no network, no chance.

It refuses with etcd's own words, which the client's table of failures explains. The tests of this folder hold it against a real
etcd.
"""

from bisect import bisect_left, insort
from collections.abc import Collection, Sequence
from copy import copy

from django_keyspace.node.etcd.interfaces import Compare, Delete, Done, KeyValue, Put, Read
from django_keyspace.node.etcd.rpc.failures import CallFailed

REQUEST_BYTES_MAX = 3 * 2**19
OPERATIONS_MAX = 128
OVERHEAD_BYTES = 100
"""About what a key takes in the database besides its name and value."""

Operation = Put | Delete | Read


def _refused(words: str, code: str = "INVALID_ARGUMENT") -> CallFailed:
    return CallFailed(code, f"etcdserver: {words}")


class Model:
    """All keys of an etcd.

    Arguments:
        quota_bytes: so large may the database become.

    Attributes:
        revision: the newest one.
        compacted: the oldest one that can be watched.
        size_bytes: of the database's file: it shrinks only by :meth:`defragment`.
        is_full: whether writes are refused, since the quota was used up once.
        leases: the keys under each lease.
        is_corrupt: whether the CORRUPT alarm is raised.
        request_bytes_max, operations_max: ``--max-request-bytes`` and ``--max-txn-ops``.
        read_only: a prefix of keys that clients may not write.
        is_root: whether clients may compact.
    """

    def __init__(self, quota_bytes: int = 2**31) -> None:
        self.quota_bytes = quota_bytes
        self.revision = 1
        self.compacted = 0
        self.size_bytes = 0
        self.is_full = self.is_corrupt = False
        self.request_bytes_max = REQUEST_BYTES_MAX
        self.operations_max = OPERATIONS_MAX
        self.read_only: bytes | None = None
        self.is_root = True
        self.leases: dict[int, set[bytes]] = {}
        self._keys: dict[bytes, KeyValue] = {}
        self._names: list[bytes] = []
        self._lease_of: dict[bytes, int] = {}
        self._changes: list[Sequence[KeyValue]] = [()]
        """What happened in each revision, the last one in the newest."""

    def transact(self, compares: Sequence[Compare], success: Sequence[Operation], failure: Sequence[Operation]) -> Done:
        """Carry out a transaction. Raises :class:`CallFailed`."""
        self._check(compares, success, failure)
        succeeded = all(map(self._holds, compares))
        operations = success if succeeded else failure
        for operation in operations:
            if isinstance(operation, Put) and operation.lease and operation.lease not in self.leases:
                raise _refused("requested lease not found", "NOT_FOUND")
        changed: list[KeyValue] = []
        found: list[list[KeyValue]] = []
        for operation in operations:
            if isinstance(operation, Read):
                found.append(self._read(operation))
            else:
                changed += self._write(operation)
        self._commit(changed)
        return Done(succeeded, self.revision, found)

    def snapshot(self) -> Model:
        """Return an independent copy."""
        twin = copy(self)
        twin.leases = {lease: set(keys) for lease, keys in self.leases.items()}
        twin._keys, twin._lease_of = dict(self._keys), dict(self._lease_of)
        twin._names, twin._changes = list(self._names), list(self._changes)
        return twin

    def require_writable(self, keys: Collection[bytes]) -> None:
        """Raise :class:`CallFailed` unless clients may write the keys. etcd checks both branches, and the keys of a lease."""
        if self.read_only is not None and any(key.startswith(self.read_only) for key in keys):
            raise _refused("permission denied", "PERMISSION_DENIED")
        if self.is_corrupt and keys:
            raise _refused("corrupt cluster", "DATA_LOSS")

    def begin_lease(self, number: int) -> None:
        """Take a lease's number. Raises :class:`CallFailed` if the quota is used up."""
        if self.is_full:
            raise _refused("mvcc: database space exceeded", "RESOURCE_EXHAUSTED")
        self.leases[number] = set()

    def end_lease(self, number: int) -> None:
        """End a lease and delete its keys. Raises :class:`CallFailed` if there is none."""
        if number not in self.leases:
            raise _refused("requested lease not found", "NOT_FOUND")
        self._commit([event for key in sorted(self.leases[number]) for event in self._write(Delete(key))])
        del self.leases[number]

    def compact(self, revision: int) -> None:
        """Forget what happened before a revision. Raises :class:`CallFailed` if that was done, or if it lies ahead."""
        if revision <= self.compacted:
            raise _refused("mvcc: required revision has been compacted", "OUT_OF_RANGE")
        if revision > self.revision:
            raise _refused("mvcc: required revision is a future revision", "OUT_OF_RANGE")
        del self._changes[: len(self._changes) - 1 - (self.revision - revision)]
        self.compacted = revision

    def defragment(self) -> None:
        """Let the database shrink to what is in it, and take writes again if that is less than the quota."""
        kept = {(one.key, one.mod_revision): one for changed in self._changes for one in changed}
        kept.update({(one.key, one.mod_revision): one for one in self._keys.values()})
        self.size_bytes = sum(map(_size, kept.values()))
        self.is_full = self.size_bytes > self.quota_bytes

    def changes(self, begin: bytes, end: bytes, revision: int, last: int) -> list[KeyValue]:
        """What happened to some keys from a revision to another one. Raises :class:`CallFailed` if it is forgotten."""
        if revision < self.compacted:
            raise _refused("mvcc: required revision has been compacted", "OUT_OF_RANGE")
        newest = len(self._changes) - 1
        part = self._changes[max(newest - (self.revision - revision), 0) : newest - (self.revision - last) + 1]
        return [event for changed in part for event in changed if _is_within(event.key, begin, end)]

    # --- Parts of a transaction ---------------------------------------------------------------------------------------

    def _check(self, compares: Sequence[Compare], success: Sequence[Operation], failure: Sequence[Operation]) -> None:
        if max(len(compares), len(success), len(failure)) > self.operations_max:
            raise _refused("too many operations in txn request")
        puts = [[operation for operation in part if isinstance(operation, Put)] for part in (success, failure)]
        if sum(len(put.key) + len(put.value) for part in puts for put in part) > self.request_bytes_max:
            raise _refused("request is too large")
        for part, operations in zip(puts, (success, failure), strict=True):
            keys = {put.key for put in part}
            deletes = [operation for operation in operations if isinstance(operation, Delete)]
            if len(keys) < len(part) or any(_is_within(key, one.begin, one.end) for key in keys for one in deletes):
                raise _refused("duplicate key given in txn request")
        self.require_writable([one[0] for one in (*success, *failure) if not isinstance(one, Read)])
        cost = max(sum(OVERHEAD_BYTES + len(put.key) + len(put.value) for put in part) for part in puts)
        if cost and self.size_bytes + cost > self.quota_bytes:
            self.is_full = True
        if cost and self.is_full:
            raise _refused("mvcc: database space exceeded", "RESOURCE_EXHAUSTED")

    def _holds(self, compare: Compare) -> bool:
        known = self._keys.get(compare.key)
        if compare.value is not None:
            return known is not None and known.value == compare.value
        return (known.create_revision if known else 0) == compare.create_revision

    def _within(self, begin: bytes, end: bytes) -> list[bytes]:
        if not end:
            return [begin] if begin in self._keys else []
        return self._names[bisect_left(self._names, begin) : bisect_left(self._names, end)]

    def _read(self, read: Read) -> list[KeyValue]:
        names = self._within(read.begin, read.end)
        found = [self._keys[name] for name in (names[: read.limit] if read.limit else names)]
        return [one._replace(value=b"") for one in found] if read.is_keys_only else found

    def _write(self, operation: Put | Delete) -> list[KeyValue]:
        revision = self.revision + 1
        if isinstance(operation, Put):
            known = self._keys.get(operation.key)
            if known is None:
                insort(self._names, operation.key)
            written = KeyValue(operation.key, operation.value, known.create_revision if known else revision, revision)
            self._keys[operation.key] = written
            self._let_go(operation.key)
            if operation.lease:
                self._lease_of[operation.key] = operation.lease
                self.leases[operation.lease].add(operation.key)
            return [written]
        names = self._within(operation.begin, operation.end)
        for name in names:
            del self._keys[name]
            del self._names[bisect_left(self._names, name)]
            self._let_go(name)
        return [KeyValue(name, b"", 0, revision) for name in names]

    def _let_go(self, key: bytes) -> None:
        """Detach a key from its lease."""
        lease = self._lease_of.pop(key, 0)
        if lease:
            self.leases[lease].discard(key)

    def _commit(self, changed: list[KeyValue]) -> None:
        if changed:
            self.revision += 1
            self._changes.append(changed)
            self.size_bytes += sum(map(_size, changed))


def _is_within(key: bytes, begin: bytes, end: bytes) -> bool:
    return begin <= key < end if end else key == begin


def _size(one: KeyValue) -> int:
    return OVERHEAD_BYTES + len(one.key) + len(one.value)
