"""``keyspace_copy`` between all kinds of locations."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from django_keyspace.exceptions import NoConnection
from django_keyspace.store import forget_store, open_store
from django_keyspace.tools.transfer import record_pages
from tests.management.conftest import Place, place_of, run
from tests.management.samples import MODELS, contents, fill


@pytest.fixture
def folder(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Place]:
    with place_of("folder", request, tmp_path / "folder") as found:
        yield found


@pytest.mark.parametrize(
    "kinds",
    [
        pytest.param(("folder", "node"), marks=pytest.mark.node),
        pytest.param(("node", "cluster"), marks=[pytest.mark.slow, pytest.mark.node]),
        pytest.param(("cluster", "folder"), marks=[pytest.mark.slow, pytest.mark.node]),
        pytest.param(("node", "folder"), marks=pytest.mark.node),
        ("folder", "folder"),
    ],
)
def test_full_copy(kinds: tuple[str, str], request: pytest.FixtureRequest, tmp_path: Path) -> None:
    with place_of(kinds[0], request, tmp_path / "one") as one, place_of(kinds[1], request, tmp_path / "two") as two:
        fill(one)
        assert run("keyspace_copy", one.location, two.location, "--json").json["records"] == 305
        assert contents(two.engine) == contents(one.engine)
        assert 0 < two.engine.execute("ttl", 0, b"short") <= 3_600_000
        if kinds[0] == "folder":
            two.engine.execute("remove_expiry", 0, b"named")
            assert two.engine.execute("ttl", 0, b"named") > 3_600_000


def test_each_database_is_copied_from_its_first_key(
    folder: Place, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    folder.put("z", "x")
    folder.put("a", "x", database=2)
    with place_of("folder", request, tmp_path / "target") as target:
        assert run("keyspace_copy", folder.location, target.location, "--json").json["records"] == 2
        assert contents(target.engine) == contents(folder.engine)


def test_the_mark_of_a_new_database_has_no_key(folder: Place, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Releases up to 0.14 resume after that key, and would skip the records before it."""
    folder.put("z", "x")
    folder.put("a", "x", database=2)
    mark = tmp_path / "mark"
    write = record_pages._write_batch

    def breaks_in_the_second(send: Any, calls: list[Any], *rest: Any) -> Any:
        if any(database == 2 for _, database, *_ in calls):
            raise NoConnection("The node has gone.")
        return write(send, calls, *rest)

    monkeypatch.setattr(record_pages, "_write_batch", breaks_in_the_second)
    assert run("keyspace_copy", folder.location, tmp_path / "new", "--mark", mark).error is not None
    noted = json.loads(mark.read_text())
    assert noted["part"] > 0 and noted["key"] == ""


def test_partial_copy(place: Place, folder: Place) -> None:
    fill(place)
    folder.put("key 001", "mine")
    words = (place.location, folder.location, "--database", 0, "--to-database", 1, "--prefix", "key 0")
    assert run("keyspace_copy", *words, "--json").json["records"] == 100
    assert (
        folder.has("key 001", 1)
        and not folder.has("cached", 1)
        and not folder.engine.execute("exists", MODELS, b"object")
    )

    ran = run("keyspace_copy", place.location, folder.location)
    assert ran.error is not None and "overwritten" in ran.error and "--yes" in ran.error and not folder.has("cached")
    assert run("keyspace_copy", place.location, folder.location, "--keep-existing").error is None
    assert folder.has("cached") and folder.engine.execute("get", 0, b"key 001").endswith(b"mine")
    assert run("keyspace_copy", place.location, folder.location, "--yes").error is None
    assert folder.engine.execute("get", 0, b"key 001").endswith(b"value 1")


def test_interrupted_copy_resumes(folder: Place, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for number in range(2_500):
        folder.put(f"{number:05}", "x")
    new, mark = tmp_path / "new", tmp_path / "mark"
    words = (folder.location, new, "--mark", mark, "--json")
    write, left = record_pages._write_batch, [2]

    def breaks(*arguments: Any) -> Any:
        left[0] -= 1
        if left[0] < 0:
            raise NoConnection("The node has gone.")
        return write(*arguments)

    monkeypatch.setattr(record_pages, "_write_batch", breaks)
    ran = run("keyspace_copy", *words)
    assert ran.error is not None and f"--mark {mark}" in ran.error
    written: list[int] = []
    monkeypatch.setattr(record_pages, "_write_batch", lambda *given: written.append(len(given[1])) or write(*given))
    ran = run("keyspace_copy", folder.location, new, "--mark", mark, "--prefix", "0")
    assert ran.error is not None and "another copy" in ran.error and not written
    assert run("keyspace_copy", *words).json["records"] == 2_500 and sum(written) == 500
    assert not mark.exists()
    store = open_store(new)
    assert store.read("status")["records"] == 2_500
    forget_store(store)


def test_invalid_locations(folder: Place, tmp_path: Path) -> None:
    folder.put("a", "x")
    (tmp_path / "notes").write_text("mine")
    for words in (
        (folder.location, folder.location),
        (tmp_path / "missing", folder.location),
        (folder.location, tmp_path / "notes"),
        (folder.location, tmp_path / "new", "--database", 99),
        (folder.location, tmp_path / "new", "--to-database", 1),
        (folder.location, tmp_path / "new", "--mark", tmp_path / "notes"),
    ):
        assert run("keyspace_copy", *words, "--yes").error is not None, words
    assert not (tmp_path / "missing").exists() and (tmp_path / "notes").read_text() == "mine"
    assert (
        run("keyspace_copy", folder.location, folder.location, "--database", 0, "--to-database", 3, "--yes").error
        is None
    )
    assert folder.has("a", 3)


def test_bare_name_is_a_relative_folder(folder: Place, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    folder.put("a", "x")
    monkeypatch.chdir(tmp_path)
    assert run("keyspace_copy", "folder", "new").error is None
    assert run("keyspace_count", "--location", tmp_path / "new").out == "1\n"
    assert "There is no store" in str(run("keyspace_copy", "missing", "new").error)


def test_a_prefix_without_a_match_shows_the_form_of_stored_keys(place: Place, folder: Place) -> None:
    place.put(":1:news", "today")
    words = (place.location, folder.location, "--keep-existing", "--prefix")
    ran = run("keyspace_copy", *words, "news")
    assert ran.code == 0
    assert "Stored keys look like :1:KEY" in ran.err
    for copied in (1, 0):
        ran = run("keyspace_copy", *words, ":1:news", "--json")
        assert (ran.json["records"], ran.err) == (copied, "")
