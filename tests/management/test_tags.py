"""Commands show and invalidate tags, and no command that moves records brings an invalidated value back."""

from pathlib import Path
from typing import Any

import pytest
from django.core.cache import cache, caches

from django_keyspace.store.records.tag_records import RESERVED_PREFIX
from django_keyspace.testing import running_cluster, running_node
from django_keyspace.testing.cluster import await_found
from django_keyspace.tools.transfer import restore
from tests.management.conftest import Place, alias_at, run
from tests.management.moves import succeed

pytestmark = pytest.mark.node


def cache_at(location: object, **options: Any) -> dict[str, Any]:
    return alias_at(location, evictable=True, **options)


def tag_records() -> int:
    return cache._alias_state.engine.execute("count", cache._database, RESERVED_PREFIX, b"", False, True, 0)[0]


@pytest.fixture
def backup(place: Place, settings: Any, tmp_path: Path) -> Path:
    """A backup in which ``page`` is current. Its tag was invalidated afterwards."""
    settings.CACHES = {"default": cache_at(place.location)}
    cache.set("page", "old price", tags=["prices"])
    cache.set("plain", 1)
    succeed("keyspace_backup", "--to", tmp_path / "backup")
    cache.invalidate_tags("prices")
    return tmp_path / "backup"


def test_tags_are_shown_and_invalidated(place: Place, settings: Any) -> None:
    settings.CACHES = {"default": cache_at(place.location) | {"KEY_PREFIX": "shop"}}
    cache.set("page", {"price": 7}, 600, tags=["prices", "shop.product:7"])
    assert succeed("keyspace_tags", "page") == "prices\nshop.product:7\n"
    shown = run("keyspace_get", "page", "--json").json
    assert shown["value"] == {"price": 7} and len(shown["tags"]) == 2 and shown["expires_ms"] > 0
    assert succeed("keyspace_count", "--location", place.location) == "1\n"
    assert run("keyspace_keys", "--location", place.location, "--json").json["key"] == "shop:1:page"
    assert "no current value had it" in succeed("keyspace_tags", "--invalidate", "prices", "--location", place.location)
    assert cache.get("page")
    words = ("--invalidate", "prices", "typo", "--location", place.location, "--key-prefix", "shop", "--json")
    assert run("keyspace_tags", *words).json["unused"] == ["typo"]
    assert cache.get("page") is None and run("keyspace_tags", "page", "--json").json["invalidated"]
    assert run("keyspace_get", "page").code == 1 and "price" not in succeed("keyspace_keys")


def test_every_alias_is_invalidated_despite_an_outage(settings: Any, tmp_path: Path) -> None:
    settings.CACHES = {
        "down": cache_at(f"keyspace+unix://{tmp_path}/missing.sock", on_error="miss"),
        "unused": cache_at(tmp_path / "unused"),
        "default": cache_at(tmp_path / "default"),
        "pages": cache_at(tmp_path / "pages"),
    }
    for alias in ("default", "pages"):
        caches[alias].set("page", 1, tags=["prices"])
    succeed("keyspace_tags", "--invalidate", "prices", "--alias", "default")
    assert (cache.get("page"), caches["pages"].get("page")) == (None, 1)
    assert "not invalidated in 'down'" in (run("keyspace_tags", "--invalidate", "prices").error or "")
    assert caches["pages"].get("page") is None and not (tmp_path / "unused").exists()


def test_the_command_stops_a_computation_that_has_begun(settings: Any, tmp_path: Path) -> None:
    settings.CACHES = {"default": cache_at(tmp_path)}
    assert cache.get_or_set("page", lambda: succeed("keyspace_tags", "--invalidate", "prices"), tags=["prices"])
    assert cache.get("page") is None


@pytest.mark.parametrize(
    ("words", "message"),
    [([], "either a key"), (["--invalidate", ""], "A tag must have"), (["key", "--key-prefix", "a"], "requires")],
)
def test_bad_input(words: list[str], message: str) -> None:
    assert message in (run("keyspace_tags", *words).error or "")


@pytest.mark.parametrize("flags", [[], ["--keep-existing"], ["--replace"]], ids=str)
def test_a_restore_into_a_store_revives_nothing(flags: list[str], backup: Path) -> None:
    cache.clear()
    succeed("keyspace_restore", backup, "--alias", "default", "--yes", *flags)
    assert (cache.get("page"), cache.get("plain"), tag_records()) == (None, 1, 0)


def test_a_replacement_invalidates_all_tags(backup: Path) -> None:
    cache.set("later", 1, tags=["other"])
    succeed("keyspace_restore", backup, "--alias", "default", "--yes", "--replace")
    assert (cache.get("later"), tag_records()) == (None, 0)


def test_a_new_store_revives_nothing(backup: Path, settings: Any, tmp_path: Path, monkeypatch: Any) -> None:
    def check_refusal(*_: Any) -> None:
        assert run("keyspace_count", "--location", tmp_path / "new").code == 1
        raise KeyboardInterrupt

    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(restore, "_prepare_for_use", check_refusal)
        run("keyspace_restore", backup, "--data", tmp_path / "new")
    succeed("keyspace_restore", backup, "--data", tmp_path / "new")
    settings.CACHES = {"default": cache_at(tmp_path / "new")}
    assert (cache.get("page"), cache.get("plain"), tag_records()) == (None, 1, 0)


def test_copy_and_salvage_carry_no_tags(settings: Any, tmp_path: Path) -> None:
    settings.CACHES = {"default": cache_at(tmp_path / "old"), "copy": cache_at(tmp_path / "copy")}
    cache.set("page", 1, tags=["prices"])
    succeed("keyspace_copy", "default", "copy")
    cache.shutdown()
    succeed("keyspace_salvage", tmp_path / "old", "--to", tmp_path / "salvaged")
    for name in ("copy", "salvaged"):
        settings.CACHES = {"default": cache_at(tmp_path / name)}
        assert (cache.get("page"), tag_records()) == (None, 0)


def test_resign_leaves_tagged_values_to_become_misses(settings: Any, tmp_path: Path) -> None:
    settings.CACHES, old = {"default": cache_at(tmp_path)}, settings.SECRET_KEY
    cache.set("page", {1}, tags=["prices"])
    cache.set("outdated", {1}, tags=["other"])
    cache.invalidate_tags("other")
    settings.SECRET_KEY, settings.SECRET_KEY_FALLBACKS = "n" * 50, [old]
    assert run("keyspace_resign", "--json").json == {"default": {"records": 0, "unknown": 0}}
    assert (cache.get("page"), cache.get("outdated")) == ({1}, None)
    settings.SECRET_KEY_FALLBACKS = []
    assert cache.get("page") is None


@pytest.mark.exhaustive
@pytest.mark.parametrize("ending", ["stop", "kill"])
def test_a_recovered_cluster_invalidates_all_tags(ending: str, settings: Any, tmp_path: Path) -> None:
    with running_cluster(2, data=tmp_path / "old") as cluster:
        leader = cluster.leader()
        address = leader.address
        settings.CACHES = {"default": cache_at(cluster.location, database=3, timeout_ms=20_000)}
        cache.set("page", 1, tags=["prices"])
        cache.set("plain", 1)
        for node in cluster.nodes.values():
            getattr(node, ending)()
        made = run("keyspace_recover", "--data", leader.data, "--to", tmp_path / "new", "--yes", "--json").json
    with running_node(data=tmp_path / "new", node_id=made["node"], listen=address) as node:
        settings.CACHES = {"default": cache_at(node.location, database=3, timeout_ms=20_000)}
        assert await_found(lambda: cache.get("plain"))
        assert (cache.get("page"), tag_records()) == (None, 0)
