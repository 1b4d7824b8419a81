"""An unsigned pickle cannot misuse the few functions that it may call."""

from __future__ import annotations

import pytest

from django_keyspace.backend.values import plain_pickles
from django_keyspace.backend.values.plain_pickles import is_plain, load_plain


def test_a_pickle_cannot_choose_a_codec() -> None:
    template = b"c_codecs\nencode\n(Vtext\nV%b\ntR."
    assert load_plain(template % b"latin1") == b"text"
    assert not is_plain(template % b"rot13")


def test_a_pickle_cannot_allocate_memory_by_naming_a_size() -> None:
    template = b"cbuiltins\nbytearray\n(%b\ntR."
    assert load_plain(template % b"V1000") == b"1000"
    assert not is_plain(template % b"I1000")


def test_a_pickle_cannot_set_attributes_of_what_it_looks_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(plain_pickles._encode, "mark", 0, raising=False)
    assert load_plain(b"c_codecs\nencode\n(Vmark\nI1\ndb.").mark == 1
    assert plain_pickles._encode.mark == 0
