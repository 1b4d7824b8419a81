"""Large evictable pickles are signed with BLAKE3."""

import logging
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from django_keyspace.backend import KeyspaceCache
from django_keyspace.backend.values import codec
from django_keyspace.store.records.record import Flag, ValueType
from tests.support.earlier_releases import release_source

pytest.importorskip("blake3")
PAGE = ["x" * 20_000]
SIGNATURE = "ca8a59f69e774301bfc2d8ba624847f7"
"""Of ``b"payload"``, with the secret "secret", in 0.3.0."""


def stored(cache: KeyspaceCache, key: str) -> bytes:
    return cache._send_operation("get", 0, cache._key(key, None))


def test_only_large_evictable_pickles_have_the_new_type(store_folder: Path) -> None:
    cache, kept = (KeyspaceCache(str(store_folder), {"OPTIONS": {"evictable": flag}}) for flag in (True, False))
    cache.set_many({"large": PAGE, "small": ["x"]})
    cache.set("tagged", PAGE, tags="t")
    kept.set("kept", PAGE)
    assert [stored(cache, key)[0] for key in ("large", "small", "kept")] == [
        ValueType.LARGE_PICKLE,
        ValueType.PICKLE,
        ValueType.PICKLE,
    ]
    for _ in range(2):
        assert kept.get_many(["large", "tagged", "kept"]) == dict.fromkeys(["large", "tagged", "kept"], PAGE)


def test_the_signature_stays_the_same() -> None:
    assert codec._sign(codec.keys_of_secrets(["secret"])[0], b"payload", ValueType.LARGE_PICKLE, 0).hex() == SIGNATURE


@pytest.mark.parametrize("signed", [True, False])
def test_a_changed_or_unsigned_record_is_not_loaded(store_folder: Path, signed: bool) -> None:
    cache = KeyspaceCache(str(store_folder), {})
    reader = KeyspaceCache(str(store_folder), {"OPTIONS": {"signed": signed}})
    tag, flags, payload = cache._encode(PAGE)
    for value in [
        (tag, flags, payload.replace(b"xx", b"xy", 1)),
        (ValueType.PICKLE, flags | Flag.SIGNED, payload),
        (tag, flags, payload[16:]),
    ]:
        cache._send_operation("set", 0, b":1:k", value, None, "always")
        assert reader.get("k") is None


def test_a_fallback_key_reads_it_and_resigning_keeps_it(store_folder: Path, settings: Any) -> None:
    cache = KeyspaceCache(str(store_folder), {})
    cache.set("k", PAGE)
    settings.SECRET_KEY, settings.SECRET_KEY_FALLBACKS = "another", [settings.SECRET_KEY]
    record = stored(cache, "k")
    assert cache.get("k") == PAGE and codec.signing_key_index(record) == 1
    cache._send_operation("set", 0, b":1:k", (record[0], record[1], codec.resigned_payload(record)), None, "always")
    settings.SECRET_KEY_FALLBACKS = []
    assert cache.get("k") == PAGE


def test_without_the_package_it_is_a_quiet_miss(
    store_folder: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    cache = KeyspaceCache(str(store_folder), {})
    cache.set("k", PAGE)
    monkeypatch.setattr(codec, "blake3", None)
    with caplog.at_level(logging.WARNING):
        assert cache.get("k") is None and cache.get_or_set("k", PAGE) == PAGE == cache.get("k")
    assert not caplog.records


@pytest.mark.slow
@pytest.mark.parametrize("release", ["c885a83", "e123679"])
def test_earlier_releases_miss_large_and_tagged_values_quietly(
    store_folder: Path, tmp_path: Path, settings: Any, release: str
) -> None:
    cache = KeyspaceCache(str(store_folder), {})
    cache.set_many({"large": PAGE, "small": ["x"]})
    cache.set("tagged", "text", tags="t")
    cache.shutdown()
    program = f"""
import logging
from django.conf import settings
settings.configure(SECRET_KEY={settings.SECRET_KEY!r})
from django_keyspace.backend import KeyspaceCache
logging.basicConfig(level=logging.WARNING)
cache = KeyspaceCache({str(store_folder)!r}, {{}})
print(cache.get_many(["large", "tagged", "small"]), hasattr(cache, "tags_of"))
cache.set("old", ["x" * 20_000])
"""
    environment = {**os.environ, "PYTHONPATH": str(release_source(release, tmp_path / "source"))}
    done = subprocess.run([sys.executable, "-P", "-c", program], env=environment, capture_output=True, text=True)
    assert (done.stdout.strip(), done.stderr) == ("{'small': ['x']} False", "")
    assert cache.get("old") == PAGE


def test_a_pickle_that_is_large_after_compression_has_the_type_too(store_folder: Path) -> None:
    cache, page = KeyspaceCache(str(store_folder), {}), ["".join(f"<td>{number}</td>" for number in range(9_000))]
    cache.set("plain", page)
    cache._alias_state.codec._lacks_room = lambda: True
    cache.set("k", page)
    value_type, flags, *_ = stored(cache, "k")
    assert value_type == ValueType.LARGE_PICKLE and flags & Flag.COMPRESSED
    assert cache.get("k") == cache.get_many(["k"])["k"] == page and cache.length("k") == cache.length("plain")
