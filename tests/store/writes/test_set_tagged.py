"""Every member must store the same bytes for ``set_tagged``, in every later release too."""

import pytest

from django_keyspace.node.raft import COMMANDS, Entry
from django_keyspace.node.state.entries import logged_calls, version_needed
from django_keyspace.operations import Value
from django_keyspace.store.records.record import HEADER_BYTES
from django_keyspace.store.records.tag_records import OUTDATED, TAGGED, tag_key, tagged_value
from tests.store.helpers import val
from tests.store.logged import Make, write
from tests.store.logged import make as make

ENTRY = bytes.fromhex(
    "0392cd13889198aa7365745f74616767656400c4016b932004c43a010000000000000000000000000000000009000000ff746167733a74fd74"
    "0204ac2a93d800000000000000000000000000000000000000006869cdea60a6616c77617973c400c40c313233343536373809000000"
)
"""Written by 0.4.0: stores the text ``hi`` with the tag ``t`` under the key ``k``."""
RECORD = bytes.fromhex(
    "20041e5451540100000000000000e8fd000000000000080000000106d154db188f96d38aca3556fed7378709000000ff746167733a74fd74"
    "0204ac2a93d800000000000000000000000000000000000000006869"
)


def test_a_stored_entry_gives_the_stored_record(make: Make) -> None:
    store, entry = make(), logged_calls(Entry(index=1, term=1, kind=COMMANDS, data=ENTRY))
    assert version_needed(entry.calls[0]) == 3
    assert store.apply_entries([entry]) == [[True]]
    record, tag_record = store.read("get_many", 0, [b"k", tag_key("", "t")])
    assert record[HEADER_BYTES:] == tagged_value((2, 4, b"hi"), [tag_key("", "t")], [tag_record])[2]
    assert record == RECORD


@pytest.mark.parametrize(
    "value",
    [
        val(b"plain"),
        (TAGGED, 0, b"\x01short"),
        OUTDATED,
        tagged_value(val(b""), [b""], ()),
        tagged_value(val(b""), [b"k" * 2000], ()),
        tagged_value(val(b""), [b"large"], ()),
    ],
)
@pytest.mark.parametrize("start", [b"", b"short"])
def test_a_malformed_value_is_stored_as_outdated(make: Make, value: Value, start: bytes) -> None:
    store = make()
    write(store, ("set", 0, b"large", val(b"x" * 100), None, "always"))
    assert write(store, ("set_tagged", 0, b"k", value, None, "always", start, b"")) == [True]
    assert store.read("get", 0, b"k")[HEADER_BYTES:] == OUTDATED[2]
