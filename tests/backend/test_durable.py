"""``DurableCache`` is the same as a ``KeyspaceCache`` with two settings."""

from pathlib import Path
from typing import Any

import pytest
from django.core.cache import caches

from django_keyspace.backend import DjangoRedisCache, DurableCache
from django_keyspace.backend.aliases import alias_config, entry_config
from django_keyspace.checks import check_aliases
from django_keyspace.exceptions import NotSupported
from django_keyspace.testing import isolated_caches

SHORT = {"BACKEND": "django_keyspace.backend.DurableCache"}
LONG = {
    "BACKEND": "django_keyspace.backend.KeyspaceCache",
    "TIMEOUT": None,
    "OPTIONS": {"evictable": False},
}


class DurableRedisCache(DurableCache, DjangoRedisCache):
    pass


@pytest.mark.parametrize(
    ("options", "expected"),
    [({}, "commit"), ({"durability": "interval"}, "interval"), ({"durability": "none"}, "none")],
)
def test_the_status_of_a_folder_tells_whether_each_write_is_synced(
    store_folder: Path, settings: Any, options: dict[str, str], expected: str
) -> None:
    settings.CACHES = {"default": SHORT | {"LOCATION": store_folder, "OPTIONS": options}}
    assert caches["default"].status()["durability"] == expected


def test_a_site_can_switch_between_the_forms(location: str, settings: Any) -> None:
    seen = []
    for number, form in enumerate([SHORT, LONG, SHORT, {"BACKEND": f"{__name__}.DurableRedisCache"}], 1):
        settings.CACHES = {"default": form | {"LOCATION": location}}
        cache = caches["default"]
        cache.set(f"order:{number}", number)
        with pytest.raises(NotSupported, match="keyspace_clear"):
            cache.clear()
        assert list(map(cache.ttl, cache.list_keys("order:"))) == [None] * number
        messages = [message.id for message in check_aliases()]
        seen.append((alias_config("default"), entry_config("default"), messages))
    assert seen == seen[:1] * 4


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ({"TIMEOUT": 60, "OPTIONS": None}, (60, False, "auto")),
        ({"OPTIONS": {"evictable": True}}, (None, True, "auto")),
        ({"OPTIONS": {"durability": "commit"}}, (None, False, "commit")),
        ({"OPTIONS": {"durability": "interval"}}, (None, False, "interval")),
        ({"OPTIONS": {"DURABILITY": "none", "EVICTABLE": "true"}}, (None, True, "none")),
    ],
)
def test_explicit_settings_win(store_folder: Path, settings: Any, given: dict[str, Any], expected: object) -> None:
    settings.CACHES = {"default": SHORT | {"LOCATION": store_folder} | given}
    config = alias_config("default")
    assert (caches["default"].default_timeout, config.evictable, config.durability) == expected
    assert entry_config("default") == config


def test_it_shares_a_folder_with_a_cache(store_folder: Path, settings: Any) -> None:
    cache = {"BACKEND": LONG["BACKEND"], "LOCATION": store_folder}
    settings.CACHES = {"default": cache, "records": SHORT | {"LOCATION": store_folder, "KEY_PREFIX": "records"}}
    assert "keyspace.E005" not in [message.id for message in check_aliases()]
    caches["default"].set("page", 1)
    caches["records"].set("order", 2)
    caches["default"].clear()
    assert (caches["default"].get("page"), caches["records"].get("order")) == (None, 2)


def test_an_isolated_alias_stays_durable(store_folder: Path, settings: Any) -> None:
    settings.CACHES = {"default": SHORT | {"LOCATION": store_folder / "site"}}
    with isolated_caches():
        caches["default"].set("order", 1)
        assert caches["default"].ttl("order") is None
        assert caches["default"].clear() == 1, "a temporary store is really cleared"
    assert not (store_folder / "site").exists()
