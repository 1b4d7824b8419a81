"""A node keeps writing while a client slowly reads a copy of its store, even if a transaction must be aborted."""

import pytest

from django_keyspace.client.remote import remote_engine
from django_keyspace.exceptions import MissingKey
from django_keyspace.operations import Call
from django_keyspace.operations.collections import collection_call
from django_keyspace.testing import running_node
from django_keyspace.tools.targets import target_from
from django_keyspace.tools.transfer.backup import source_of

pytestmark = pytest.mark.node

FIRST_CALLS = {
    "set": ("set", 0, b"a", (1, 0, b"a"), None, "always"),
    "collection write": collection_call(0, "rpush", [b"list", b"a"]),
    "collection read": collection_call(0, "llen", [b"list"]),
}


@pytest.mark.exhaustive
@pytest.mark.parametrize("first", FIRST_CALLS.values(), ids=FIRST_CALLS)
def test_slowly_read_copy_blocks_no_write(first: Call) -> None:
    with running_node() as node:
        engine = remote_engine(node.location, timeout_ms=20_000)
        for number in range(8):
            engine.execute("set", 0, b"page%d" % number, (1, 0, bytes(2**20)), None, "always")
        with source_of(target_from({"location": node.location})).copy() as (facts, pieces):
            size_bytes = len(next(pieces))
            # LMDB's binding lets an abort wait until no other thread is inside of LMDB.
            with pytest.raises(MissingKey):
                engine.execute("atomic", [], [first, ("incr", 0, b"none", 1, None, None, 0)])
            assert engine.execute("set", 0, b"b", (1, 0, b"b"), None, "always") is True
            size_bytes += sum(map(len, pieces))
        assert facts["records"] == 8 and size_bytes > 8 * 2**20
