"""Follows the manual's recipe for erasing deleted data."""

import re
import shlex
from pathlib import Path

import pytest

from django_keyspace.backend import DurableCache
from django_keyspace.testing import running_node
from tests.management.moves import succeed
from tests.support.doc_pages import read
from tests.support.waiting import await_condition

WORDS = {"REMAINING", "DELETED", "POPPED", "EXPIRED"}


def words_in(*paths: Path) -> set[str]:
    content = b"".join(path.read_bytes() for path in paths if path.is_file())
    return {word for word in WORDS if word.encode() in content}


@pytest.mark.slow
@pytest.mark.node
def test_the_recipe_leaves_only_the_remaining_records(tmp_path: Path) -> None:
    with running_node() as node:
        cache = DurableCache(f"keyspace://{node.address}/2", {"TIMEOUT": None})
        cache.set_many({"kept": "REMAINING", "deleted": "DELETED"})
        cache.delete("deleted")
        cache.set("expired", "EXPIRED", 0.05)
        cache.rpush("jobs", "POPPED")
        cache.lpop("jobs")
        await_condition(lambda: cache.get("expired") is None)
        succeed("keyspace_backup", "--location", f"keyspace://{node.address}", "--to", tmp_path / "records.keyspace")
    assert "POPPED" in words_in(tmp_path / "records.keyspace")

    _, _, recipe = read("docs/deploy/security.md").partition("## Erase deleted data")
    for command in re.findall(r"python manage\.py (.+)", recipe):
        succeed(*shlex.split(re.sub("/backup/shop|/var/lib/shop", str(tmp_path), command)))
    restored = tmp_path / "restored"
    succeed("keyspace_restore", tmp_path / "clean.keyspace", "--data", restored)

    assert words_in(tmp_path / "clean.keyspace", *restored.rglob("*")) == {"REMAINING"}
    assert DurableCache(str(restored), {"OPTIONS": {"database": 2}}).get("kept") == "REMAINING"
