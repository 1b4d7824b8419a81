"""Compressed and uncompressed text compare as equal everywhere."""

from typing import Any

import pytest

from django_keyspace.exceptions import ConditionFailed

PAGE = "<p>page</p>" * 100


@pytest.mark.parametrize("stored", ["zlib", None])
def test_equal_text_is_equal_however_it_is_stored(make_face: Any, stored: str | None) -> None:
    writer, other = make_face(compressor=stored), make_face(compressor=None if stored else "zlib")
    assert writer.set("k", PAGE) and other.get("k") == PAGE
    assert not other.cas("k", PAGE + "!", "wrong")
    assert other.cas("k", PAGE, PAGE + "2") and writer.cas("k", PAGE + "2", PAGE)
    with other.atomic() as atomic:
        atomic.require_value("k", PAGE)
        atomic.set("k", "new")
    assert writer.get("k") == "new"
    writer.set("k", PAGE)
    with pytest.raises(ConditionFailed), other.atomic() as atomic:
        atomic.require_value("k", PAGE + "!")
        atomic.set("k", "wrong")
    assert other.get("k") == PAGE


@pytest.mark.parametrize("kind", ["batch", "atomic"])
def test_blocks_compare_text_in_every_stored_form(make_face: Any, kind: str) -> None:
    make_face(compressor="zlib", compress_level=9).set("k", PAGE)
    with make_face(compressor="zlib").block(kind) as block:
        block.cas("k", PAGE + "!", "wrong")
        block.cas("k", PAGE, PAGE + "2")  # as another client has compressed it
        block.cas("k", PAGE + "2", PAGE)  # as this block has compressed it
        block.append("k", "3")
        block.cas("k", PAGE + "3", "done")  # uncompressed
    assert [reply.result for reply in block.replies] == [False, True, True, len(PAGE) + 1, True]
