"""Recording slow calls of a folder's store. A damaged file does no harm."""

import asyncio
import json
import os
from pathlib import Path

import pytest

from django_keyspace.backend import KeyspaceCache
from django_keyspace.client import embedded
from django_keyspace.store.stats.slow_calls import SLOW_FILE, describe, note_in_folder, read_folder

VALUE = (1, 0, b"secret")


def test_recorded_calls(tmp_path: Path) -> None:
    note_in_folder(str(tmp_path), [("set", 3, b"a\x1b", VALUE, None, "always")], 0.5)
    note_in_folder(
        str(tmp_path), [("set_many", 0, [(b"%d" % n, VALUE) for n in range(9)], None), ("delete", 1, b"b")], 1.5
    )
    second, first = read_folder(str(tmp_path))
    assert (first["operation"], first["database"], first["keys"], first["seconds"]) == ("set", 3, ["a\x1b"], 0.5)
    assert first["client"] == str(os.getpid())
    assert (second["operation"], second["keys"], second["keys_in_all"]) == ("batch", ["0", "1", "2"], 10)
    assert "secret" not in (tmp_path / SLOW_FILE).read_text()


def test_keys_of_operations() -> None:
    assert describe(("rename", 0, b"a", b"b")) == (0, [b"a", b"b"])
    assert describe(("cas", 0, ("revision", b"a", 1), VALUE, None)) == (0, [b"a"])
    assert describe(("atomic", [], [("delete", 2, b"a"), ("get", 2, b"b")])) == (2, [b"a", b"b"])
    assert describe(("unheard of", 1)) == (None, [])


def test_file_stays_small_and_any_content_is_tolerated(tmp_path: Path) -> None:
    for _ in range(1_500):
        note_in_folder(str(tmp_path), [("get", 0, b"k" * 100)], 1)
    sizes = [path.stat().st_size for path in tmp_path.iterdir()]
    assert len(sizes) == 2 and max(sizes) < 70_000
    with (tmp_path / SLOW_FILE).open("a") as file:
        file.write("\0\0\n[]\n7\n{}\n" + json.dumps({"at_s": 1}) + "\ncut o")
    assert len(read_folder(str(tmp_path))) > 300
    note_in_folder(str(tmp_path / "missing"), [("get", 0, b"k")], 1)
    assert read_folder(str(tmp_path / "missing")) == []


@pytest.mark.parametrize("count", [2, 1_000], ids=["inline", "in a thread"])
def test_async_reads_are_recorded(count: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(embedded, "SLOW_S", 0)
    asyncio.run(KeyspaceCache(str(tmp_path), {}).aget_many([str(number) for number in range(count)]))
    assert [call["keys_in_all"] for call in read_folder(str(tmp_path)) if call["operation"] == "get_many"] == [count]
