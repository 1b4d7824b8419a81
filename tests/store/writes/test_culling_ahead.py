"""The leader resolves ``cull`` to logged evictions, and reports when the disk sets the limit."""

from random import Random

from django_keyspace.exceptions import NoSpace
from tests.store.helpers import MIB
from tests.store.logged import START_MS, Make, make, once, set_call, write  # noqa: F401


def cull(key: bytes, records_max: int = 6, frequency: int = 3) -> tuple[object, ...]:
    """A write of a cache with MAX_ENTRIES."""
    return ("batch", [("cull", 0, [key], records_max, frequency), set_call(key)])


def test_cull_is_resolved_to_an_explicit_eviction(make: Make) -> None:  # noqa: F811
    store = make()
    for number in range(6):
        write(store, set_call(b"old%d" % number))
    write(store, set_call(b"kept", kept=True))
    calls = [cull(b"new"), once(cull(b"other")), ("atomic", [], [set_call(b"last")]), ("delete", 0, b"old0")]
    settled = store.resolve_culls(calls, START_MS)
    (name, (evict, plain)), later = settled[0], settled[1][5]
    assert (name, evict[0], plain) == ("batch", "evict", calls[0][1][1])
    assert len(evict[1]) == 2 and all(key.startswith(b"old") for _, key in evict[1])
    assert later[0] == "batch" and later[1][0][0] == "evict"
    assert not set(evict[1]) & set(later[1][0][1]), "what the first write deletes is gone for the second"
    assert settled[2:] == calls[2:]
    write(store, *settled)
    assert store.read("exists", 0, b"kept") and store.read("exists", 0, b"new") and store.read("exists", 0, b"last")


def test_small_disk_is_named_when_nothing_is_evictable(make: Make) -> None:  # noqa: F811
    store = make(max_bytes=16 * MIB)
    for number in range(40):
        write(store, set_call(b"kept%d" % number, bytes(60_000), kept=True))
    assert store.plan([set_call(b"new", bytes(300_000))], START_MS, Random(1)) == ([], None, 0)
    store.limit_to(2 * MIB)
    _, refusal, _ = store.plan([set_call(b"new", bytes(300_000))], START_MS, Random(1))
    assert isinstance(refusal, NoSpace) and "less than max_bytes" in str(refusal)
