"""A logged write gives the same results and messages on members of every release."""

import pytest

from django_keyspace.operations.collections import LIMITS_SINCE
from django_keyspace.store.records.tag_records import LOG_KEY, OUTDATED
from tests.store.logged import Logged, Make, set_call, write
from tests.store.logged import make as make
from tests.store.strategies import START_MS


@pytest.mark.parametrize(("version", "keys"), [(LIMITS_SINCE - 1, [b"a", LOG_KEY]), (LIMITS_SINCE, [b"a"])])
def test_entries_that_earlier_releases_apply_still_list_reserved_keys(
    make: Make, version: int, keys: list[bytes]
) -> None:
    store = make()
    write(store, set_call(LOG_KEY))
    reads = [
        ("list", 0, b"", b"", False, True, 9, False),
        ("count", 0, b"", b"", False, True, 0),
        ("match_regex", 0, b"", b"", b"", 9),
        ("match_similar", 0, b"", b"x", 99, b""),
    ]
    entry = Logged(store.applied_index + 1, START_MS, [("batch", [set_call(b"a"), *reads])], version)
    _, listed, counted, matched, similar = (result for _, result in store.apply_entries([entry])[0][0])
    assert listed[0] == matched[0] == [key for key, _ in similar[0]] == keys
    assert counted[0] == len(keys)


@pytest.mark.parametrize(("version", "words"), [(LIMITS_SINCE - 1, "is not an integer"), (LIMITS_SINCE, "has tags")])
def test_entries_that_earlier_releases_apply_keep_their_messages(make: Make, version: int, words: str) -> None:
    store = make()
    write(store, ("set", 0, b"a", OUTDATED, None, "always"))
    entry = Logged(store.applied_index + 1, START_MS, [("batch", [("incr", 0, b"a", 1, None, None, 0)])], version)
    ((_, message),) = store.apply_entries([entry])[0][0]
    assert words in message
