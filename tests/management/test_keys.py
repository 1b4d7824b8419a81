"""Commands for single records on each kind of location, and the escaping of values in their output."""

import csv
import io
import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from django.core.cache import caches
from django.test import override_settings

from django_keyspace.operations import MODELS_BASE
from django_keyspace.tools import targets
from django_keyspace.tools.output.tables import counted, csv_line, plain, table
from tests.management.conftest import Place, alias_at, run
from tests.management.samples import HOSTILE


def test_record_lifecycle(place: Place) -> None:
    at = ("--location", place.location)
    assert run("keyspace_set", "greeting", "hello", *at, "--timeout", 90).out == "greeting is stored.\n"
    ran = run("keyspace_get", "greeting", *at)
    assert ran.out == "greeting: text, 5 B, expires in 1 m, never evicted\nhello\n"
    found = run("keyspace_get", "greeting", *at, "--json").json
    assert found["value"] == "hello" and found["type"] == "text" and 0 < found["expires_ms"] <= 90_000
    assert run("keyspace_ttl", "greeting", *at, "--persist").out == "greeting never expires.\n"
    assert run("keyspace_ttl", "greeting", *at, "--json").json == {"key": "greeting", "expires_ms": None}
    assert run("keyspace_ttl", "greeting", *at, "--set", 3600).out.startswith("greeting expires in ")

    ran = run("keyspace_set", "greeting", "again", *at)
    assert ran.error is not None and "'hello'" not in ran.error and "hello" in ran.error and place.has("greeting")
    assert run("keyspace_set", "greeting", "7", "--type", "integer", *at, "--yes").error is None
    assert place.engine.execute("incr", 0, b"greeting", 1, None, "keep", 0) == 8

    ran = run("keyspace_delete", "greeting", *at)
    assert ran.error is not None and place.has("greeting")
    assert run("keyspace_delete", "greeting", "missing", *at, "--yes").out == "1 key deleted.\n"
    for name in ("keyspace_get", "keyspace_ttl"):
        ran = run(name, "greeting", *at)
        assert (ran.code, ran.error) == (1, "There is no key 'greeting'.")


@pytest.mark.exhaustive
def test_listing_counting_and_clearing(place: Place) -> None:
    at = ("--location", place.location)
    for number in range(1100):
        place.put(f"news:{number:04}", "x" * number, flags=4)
    place.put("kept", "x")
    assert run("keyspace_count", *at).out == "1101\n" and run("keyspace_count", "news:", *at).out == "1100\n"
    lines = run("keyspace_keys", "news:00", *at, "--limit", 3).out.splitlines()
    assert [line.split()[0] for line in lines] == ["key", "news:0000", "news:0001", "news:0002"]
    rows = [json.loads(line) for line in run("keyspace_keys", "news:", *at, "--limit", 0, "--json").out.splitlines()]
    assert len(rows) == 1100 and rows[5]["value"] == "xxxxx" and rows[5]["size_bytes"] == 5

    assert run("keyspace_delete", "--prefix", "news:00", *at, "--yes").out == "100 keys deleted.\n"
    ran = run("keyspace_clear", "--database", 0, *at)
    assert (
        ran.error is not None
        and "1,000 records" in ran.error
        and "1 record that cannot be evicted will stay" in ran.error
    )
    assert run("keyspace_clear", "--database", 0, *at, "--yes").out == "1,000 records deleted.\n"
    ran = run("keyspace_clear", "--database", 0, *at, "--yes", on_terminal=True)
    assert (ran.out, ran.err) == ("0 records deleted.\n", "To delete the 1 non-evictable record, add --everything.\n")
    assert place.has("kept")
    assert run("keyspace_clear", "--database", 0, "--everything", *at, "--no-input").out == "1 record deleted.\n"
    assert run("keyspace_clear", "--database", 99, *at, "--yes").error is not None


def test_commands_say_where_model_instances_are(place: Place) -> None:
    at = ("--location", place.location)
    assert not run("keyspace_keys", *at, on_terminal=True).err
    place.put("player", "x", MODELS_BASE)
    for command in (("keyspace_keys", *at), ("keyspace_clear", "--database", 0, *at)):
        assert "keyspace_dump_models" in run(*command, on_terminal=True).err
        assert not run(*command, "--json", on_terminal=True).err
    assert "keyspace_dump_models" in run("keyspace_keys", *at).err, "an empty table is explained in a pipe, too"
    status = run("keyspace_status", *at, on_terminal=True)
    assert "model record" in status.out and "index entries" in status.err


def test_hints_do_not_reach_cron(place: Place) -> None:
    at = ("--location", place.location)
    place.put("kept", "x")
    place.put("player", "x", MODELS_BASE)
    for command in (("keyspace_keys", *at), ("keyspace_status", *at), ("keyspace_clear", "--database", 0, *at)):
        assert not run(*command).err
        assert not run(*command, verbosity=0, on_terminal=True).err


@pytest.fixture
def site(place: Place, tmp_path: Path) -> Iterator[Any]:
    entry = {
        "BACKEND": "django_keyspace.backend.KeyspaceCache",
        "LOCATION": place.location,
        "KEY_PREFIX": "shop",
        "VERSION": 3,
    }
    with override_settings(
        CACHES={"default": entry, "other": {"BACKEND": "django.core.cache.backends.dummy.DummyCache"}}
    ):
        yield caches["default"]


def test_the_keys_of_a_site(site: Any, place: Place) -> None:
    site.set("cart", {"items": [1, 2]}, 60)
    assert "pickle" in run("keyspace_get", "cart").out and "{'items': [1, 2]}" in run("keyspace_get", "cart").out
    assert run("keyspace_get", "cart", "--json").json["value"] == {"items": [1, 2]}
    assert run("keyspace_set", "note", "hi", "--timeout", "60").error is None and site.get("note") == "hi"
    assert [line.split()[0] for line in run("keyspace_keys", "").out.splitlines()] == ["key", "cart", "note"]
    stored = run("keyspace_keys", "shop:3:", "--location", place.location).out
    assert "shop:3:cart" in stored and "not decoded" in stored, "nobody knows whose pickle it is"
    assert run("keyspace_count").out == "2\n"
    assert run("keyspace_delete", "cart", "--yes").error is None and site.get("cart") is None
    for alias in ("other", "missing"):
        ran = run("keyspace_get", "cart", "--alias", alias)
        assert ran.error is not None and alias in ran.error


def test_values_stay_text(place: Place) -> None:
    at = ("--location", place.location)
    place.put(HOSTILE, HOSTILE)
    place.put("=1+1", "=HYPERLINK(1)")
    place.engine.execute("set", 0, b"\xff\x1b[2J", (1, 0, b"\xfe\x1b[2J"), None, "always")
    names = (HOSTILE, "=1+1", "\udcff\x1b[2J")
    outputs = [run("keyspace_keys", *at), run("keyspace_keys", *at, "--csv"), run("keyspace_keys", *at, "--json")]
    outputs += [run("keyspace_get", name, *at) for name in names]
    outputs += [run("keyspace_get", name, *at, "--json") for name in names]
    outputs += [run("keyspace_ttl", names[0], *at), run("keyspace_get", HOSTILE + "x", *at)]
    outputs += [run("keyspace_set", names[0], "x", *at), run("keyspace_delete", names[0], *at, "--yes")]
    for ran in outputs:
        text = ran.out + (ran.error or "")
        assert text and all(character.isprintable() or character == "\n" for character in text), text
        text.encode()
    rows = list(csv.reader(io.StringIO(outputs[1].out)))
    assert len(rows) == 4 and not any(cell.startswith(("=", "+", "-", "@")) for row in rows for cell in row)
    assert [json.loads(line)["key"] for line in outputs[2].out.splitlines()] == sorted(
        names, key=lambda n: n.encode("utf-8", "surrogateescape")
    )


def test_the_noun_takes_the_plural() -> None:
    assert [counted(number, "evictable record") for number in (1, 4)] == ["1 evictable record", "4 evictable records"]
    assert [counted(2000, noun) for noun in ("key", "expiry")] == ["2,000 keys", "2,000 expiries"]


def test_table_and_csv_cells() -> None:
    assert plain("a\x1b[1mb\n") == "a\\x1b[1mb\\n" and plain("größer 日本") == "größer 日本"
    assert table(["a", "b"], [["日本", "x"], ["abcd", "y"]]) == ["a     b", "日本  x", "abcd  y"]
    assert csv_line(["-5", "-5+1", '"', "a,b"]) == """-5,'-5+1,\"\"\"\",\"a,b\""""


def test_bad_input_changes_nothing(place: Place) -> None:
    at = ("--location", place.location)
    for words in (
        ("keyspace_set", "k", "x", "--type", "integer"),
        ("keyspace_set", "k", "x", "--timeout", "-1"),
        ("keyspace_set", "k", "x", "--timeout", "nan"),
        ("keyspace_set", "", "x"),
        ("keyspace_set", "k" * 1025, "x"),
        ("keyspace_set", "k", "x", "--database", "99"),
        ("keyspace_delete",),
        ("keyspace_delete", "k", "--prefix", "k"),
        ("keyspace_keys", "--limit", "-1"),
    ):
        ran = run(*words, *at)
        assert ran.error is not None and ran.code == 1, words
    assert run("keyspace_count", *at).out == "0\n"


@pytest.mark.slow
@pytest.mark.exhaustive
def test_without_a_site(tmp_path: Path) -> None:
    def manage(*words: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-m", "django_keyspace.management", *words]
        return subprocess.run(command, capture_output=True, text=True, check=False, stdin=subprocess.DEVNULL)

    typo = manage("keyspace_get", "a", "--location", str(tmp_path / "typo"))
    assert typo.returncode == 1 and "There is no store" in typo.stderr and not (tmp_path / "typo").exists()
    nowhere = manage("keyspace_get", "a")
    assert nowhere.returncode == 1 and "--location" in nowhere.stderr and "Traceback" not in nowhere.stderr


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="Windows reports a closed pipe as an invalid argument")
@pytest.mark.parametrize("place", ["folder"], indirect=True)
def test_output_piped_into_head(place: Place) -> None:
    place.put("long", "line\n" * 100_000)
    command = [sys.executable, "-m", "django_keyspace.management", "keyspace_get", "long", "--location", place.location]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        process.stdout.close()
        assert (process.stderr.read(), process.wait()) == (b"", 1)


@pytest.mark.parametrize("place", ["node"], indirect=True)
@pytest.mark.parametrize(
    "command", [("keyspace_clear", "--database=0", "--everything"), ("keyspace_delete", "--prefix=k")]
)
def test_the_timeout_of_a_bulk_delete_grows_with_the_records(
    place: Place, monkeypatch: pytest.MonkeyPatch, command: tuple[str, ...]
) -> None:
    place.engine.execute("set_many", 0, [(b"k%d" % number, (2, 0, b"")) for number in range(3_000)], None)
    monkeypatch.setattr(targets, "remote_engine", spy := Mock(wraps=targets.remote_engine))
    assert run(*command, "--yes", "--json", "--location", place.location).json == {"deleted": 3_000}
    assert spy.call_args.kwargs["timeout_ms"] == 13_000


def test_clear_keeps_durable_records_unless_told_otherwise(place: Place) -> None:
    place.put("cached", "x", flags=4)
    place.put("kept", "x")
    clear = ("keyspace_clear", "--database", 0, "--location", place.location, "--yes")
    assert run(*clear).out == "1 record deleted.\n"
    assert (place.has("cached"), place.has("kept")) == (False, True)
    assert run(*clear, "--everything").out == "1 record deleted.\n"
    assert not place.has("kept")


def test_clear_takes_the_database_from_the_alias(place: Place, settings: Any) -> None:
    settings.CACHES = {"default": alias_at(place.location), "pages": alias_at(place.location, database=1)}
    for database in (0, 1):
        place.put("k", "v", database)
    clear = ("keyspace_clear", "--everything", "--yes")
    assert "--alias or --database" in str(run(*clear).error)
    assert not run(*clear, "--alias", "pages").err and place.has("k") and not place.has("k", 1)
    assert not run(*clear, "--alias", "pages", "--database", 1).err
    for command in (("keyspace_delete", "k"), clear):
        warning = run(*command, "--alias", "pages", "--database", 0).err
        assert "'pages' uses database 1" in warning and "belongs to 'default'" in warning
    assert not place.has("k")
