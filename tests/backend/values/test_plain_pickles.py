"""An unsigned pickle cannot misuse the few functions that it may call, and is recognized without being loaded."""

import pickle
from datetime import UTC, datetime
from decimal import Decimal
from uuid import UUID

import pytest

from django_keyspace.backend.values import plain_pickles
from django_keyspace.backend.values.plain_pickles import load_plain, looks_plain


def test_a_pickle_cannot_choose_a_codec() -> None:
    template = b"c_codecs\nencode\n(Vtext\nV%b\ntR."
    assert load_plain(template % b"latin1") == b"text"
    with pytest.raises(ValueError, match="rot13"):
        load_plain(template % b"rot13")


def test_a_pickle_cannot_allocate_memory_by_naming_a_size() -> None:
    template = b"cbuiltins\nbytearray\n(%b\ntR."
    assert load_plain(template % b"V1000") == b"1000"
    with pytest.raises(ValueError, match="bytes-like object is required"):
        load_plain(template % b"I1000")


def test_a_pickle_cannot_set_attributes_of_what_it_looks_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(plain_pickles._encode, "mark", 0, raising=False)
    assert load_plain(b"c_codecs\nencode\n(Vmark\nI1\ndb.").mark == 1
    assert plain_pickles._encode.mark == 0


@pytest.mark.parametrize("protocol", range(pickle.HIGHEST_PROTOCOL + 1))
def test_plain_pickles_are_recognized_by_their_syntax(protocol: int) -> None:
    cycle: tuple[list[object]] = ([],)
    cycle[0].append(cycle)  # its pickle discards a mark
    values = [None, (), "h\xe4\n", b"\xff", {"a": {1}}, [Decimal(1), datetime.now(UTC)], cycle, [*range(5000)]]
    assert [value for value in values if not looks_plain(pickle.dumps(value, protocol))] == []
    assert not looks_plain(pickle.dumps(UUID(int=1), protocol))


@pytest.mark.parametrize("payload", [b"", b".", b"test.", b"1.", b"N.N.", b"N", b"\x8e" + b"\x7f" * 8 + b"."])
def test_other_bytes_are_no_pickle(payload: bytes) -> None:
    assert not looks_plain(payload)
