"""Hypothesis strategies for operations."""

from typing import Any

from hypothesis import strategies as st

from django_keyspace.store.records.record import Flag, ValueType

START_MS = 1_800_000_000_000
DATABASES = 2
EVICTABLE = int(Flag.EVICTABLE)
databases = st.integers(0, DATABASES - 1)
# Few keys, so that what one step leaves another one finds.
KEYS = [b"a", b"ab", b"b", b"\xff", b"\xff\xff"]
keys = st.sampled_from(KEYS)
prefixes = st.sampled_from([b"", b"a", b"ab", b"b", b"\xff", b"\xff\xff", b"z"])
flag_bits = st.sampled_from([EVICTABLE, EVICTABLE, 0])
payloads = st.binary(max_size=12) | st.just(9000).map(bytes)
values = st.one_of(
    st.tuples(st.sampled_from([int(ValueType.BYTES), int(ValueType.TEXT), int(ValueType.PICKLE)]), flag_bits, payloads),
    st.integers(-5, 5).map(lambda number: (int(ValueType.INTEGER), EVICTABLE, b"%d" % number)),
    st.just((int(ValueType.INTEGER), 0, b"%d" % (2**63 - 1))),
)
expires = st.one_of(
    st.none(),
    st.just("keep"),
    st.sampled_from([0, 1, 50, 10_000, 16_000, 20_000, 24_000, 10**9]),
    st.integers(-20_000, 200_000).map(lambda ms: ("at", START_MS + ms)),
)
moments = expires.filter(lambda expire: expire not in (None, "keep"))
kept_expires = expires | expires.filter(lambda expire: expire != "keep").map(lambda expire: ("set", expire))
conditions = st.one_of(
    st.tuples(st.sampled_from(["absent", "present"]), keys),
    st.tuples(st.just("revision"), keys, st.integers(1, 20)),
    st.tuples(st.just("value"), keys, st.sampled_from([None, 1, 3]), st.sampled_from([b"", b"1", b"x"])),
)
several = st.lists(keys, max_size=4)
ranges = (databases, prefixes, prefixes | keys, st.sampled_from([False, True, "after"]), st.booleans())


def call(name: str, *arguments: Any) -> Any:
    return st.tuples(st.just(name), *arguments)


writes = st.one_of(
    call("set", databases, keys, values, expires, st.sampled_from(["always", "always", "absent", "present"])),
    call("set_many", databases, st.lists(st.tuples(keys, values), max_size=4), expires),
    call("touch", databases, keys, expires),
    call("delete", databases, keys),
    call("delete_many", databases, several),
    call("remove", databases, keys),
    call("incr", databases, keys, st.integers(-3, 3), st.none() | st.just(7), kept_expires, flag_bits),
    call(
        "incr_float", databases, keys, st.sampled_from([0.5, -1.0]), st.none() | st.just(1.0), kept_expires, flag_bits
    ),
    call("append", databases, keys, values, kept_expires),
    call("cas", databases, conditions, st.none() | values, expires),
    call("rename", databases, keys, keys),
    call("prune", databases, prefixes),
    call("clear", databases, st.booleans()),
    call("set_expiry", databases, keys, moments),
    call("remove_expiry", databases, keys),
    call("clear_expiries", databases),
    call("cull", databases, several, st.integers(0, 6), st.integers(0, 4)),
    call("evict", st.lists(st.tuples(databases, keys), max_size=3)),
)
reads = st.one_of(
    call("get", databases, keys),
    call("get_many", databases, several),
    call("exists", databases, keys),
    call("length", databases, keys),
    call("ttl", databases, keys),
    call("list", *ranges, st.integers(1, 5), st.booleans()),
    call("count", *ranges, st.integers(0, 3)),
    call("match_regex", databases, prefixes, st.sampled_from([b"", b"b", b"^a"]), prefixes | keys, st.integers(1, 3)),
    call("match_similar", databases, prefixes, st.sampled_from([b"", b"aa"]), st.integers(0, 2), prefixes | keys),
)
blocks = st.one_of(
    call("batch", st.lists(writes | reads, max_size=5)),
    call("atomic", st.lists(st.tuples(databases, conditions), max_size=2), st.lists(writes | reads, max_size=5)),
)
