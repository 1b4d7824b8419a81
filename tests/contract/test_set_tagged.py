"""Contract of ``set_tagged``."""

import pytest

from django_keyspace.store.records.tag_records import (
    LOG_KEY,
    is_current,
    logged_hash,
    position_of,
    tag_key,
    tagged_value,
)
from tests.contract.records import DB, Do, val

pytestmark = pytest.mark.contract


@pytest.mark.covers("set_tagged")
def test_a_value_is_current_unless_its_tag_was_logged_since_the_start(do: Do) -> None:
    def stores_current(tag: bytes, start: bytes) -> bool:
        value = tagged_value(val(b"v"), [tag], ())
        assert do("set_tagged", DB, b"k", value, None, "always", start, b"random bytes") is True
        return is_current(do("get", DB, b"k"), [do("get", DB, tag)])

    logged, other = tag_key("", "logged"), tag_key("", "other")
    do("append", DB, LOG_KEY, val(b"identity" + b"an entry"), None)
    start = position_of(do("get", DB, LOG_KEY))
    do("append", DB, LOG_KEY, val(b"next" + logged_hash(logged)), None)
    assert not stores_current(logged, start)
    assert stores_current(other, start) and stores_current(logged, b"")
    do("delete", DB, LOG_KEY)
    assert not stores_current(other, start)
