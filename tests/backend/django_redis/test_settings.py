"""Options from django-redis and from a CACHE_URL, and typed access."""

import subprocess
import sys

import environ
import pytest
from django.core.checks import run_checks

from django_keyspace.backend import DjangoRedisCache, KeyspaceCache
from django_keyspace.backend.config.entries import native_options
from django_keyspace.backend.config.options import make_config
from django_keyspace.cache import cache, get_cache
from django_keyspace.exceptions import ConfigurationError
from django_keyspace.node.process import PACKAGE_ROOT
from django_keyspace.testing import running_node

BACKEND = "django_keyspace.backend.DjangoRedisCache"
NATIVE = "django_keyspace.backend.KeyspaceCache"
PASSWORD = "a password of some length"
THEIRS = {
    "CLIENT_CLASS": "django_redis.client.DefaultClient",
    "CONNECTION_POOL_KWARGS": {"max_connections": 100},
    "IGNORE_EXCEPTIONS": True,
    "SOCKET_TIMEOUT": 20.5,
    "SOCKET_CONNECT_TIMEOUT": 1,
    "PASSWORD": PASSWORD,
    "SERIALIZER": "django_redis.serializers.msgpack.MSGPackSerializer",
    "COMPRESSOR": "django_redis.compressors.zstd.ZStdCompressor",
}


def config_of(**entry):
    entry = {"BACKEND": BACKEND, "LOCATION": "/srv/cache"} | entry
    return make_config(entry["LOCATION"], native_options(entry))


def test_options_are_translated_and_the_rest_is_logged_once(caplog):
    for _ in range(2):
        config = config_of(OPTIONS=THEIRS | {"MAX_ENTRIES": 5, "max_bytes": 2**24})
    assert (config.on_error, config.timeout_ms, config.serializer, config.compressor) == (
        "miss",
        20_500,
        "msgpack",
        "zlib",
    )
    assert config.max_entries is None and config.store.max_bytes == 2**24
    (notice,) = caplog.messages
    assert notice.endswith("CLIENT_CLASS, CONNECTION_POOL_KWARGS, MAX_ENTRIES, PASSWORD.")


def test_a_misplaced_setting_is_not_called_needless(caplog):
    config_of(OPTIONS={"KEY_PREFIX": "shop", "TIMEOUT": 60})
    (notice,) = caplog.messages
    assert notice.endswith("belong one level up, beside OPTIONS: KEY_PREFIX, TIMEOUT.")


def test_the_most_specific_setting_wins(settings):
    assert config_of().on_error == "raise"
    settings.DJANGO_REDIS_IGNORE_EXCEPTIONS = True
    assert config_of().on_error == "miss"
    assert config_of(OPTIONS={"IGNORE_EXCEPTIONS": False}).on_error == "raise"
    assert config_of(OPTIONS={"on_error": "raise", "IGNORE_EXCEPTIONS": True}).on_error == "raise"


@pytest.mark.node
def test_the_password_is_the_secret_of_the_node():
    with running_node(secret=PASSWORD) as node:
        assert DjangoRedisCache(node.location, {"OPTIONS": THEIRS}).set("a", [1]) is True


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"SERIALIZER": "shop.Encrypting"}, "not supported"),
        ({"SOCKET_TIMEOUT": "soon"}, "number of seconds"),
        ({"durabilty": "commit"}, "Did you mean 'durability'"),
        ({"signed": True, "SIGNED": False}, "both"),
        ({"model_prefix": "a\0"}, "printable text"),
    ],
)
def test_wrong_options_are_refused_and_reported_by_the_checks(options, words, settings, tmp_path):
    with pytest.raises(ConfigurationError, match=words):
        DjangoRedisCache(tmp_path, {"OPTIONS": options})
    settings.CACHES = {"default": {"BACKEND": BACKEND, "LOCATION": tmp_path, "OPTIONS": options}}
    assert any(found.id == "keyspace.E001" and words in found.msg for found in run_checks(tags=["caches"]))


def test_the_checks_accept_a_switched_site(settings, store_folder):
    entry = {"BACKEND": BACKEND, "LOCATION": store_folder, "OPTIONS": THEIRS}
    settings.CACHES = {"default": entry | {"KEY_FUNCTION": "{1}:{2}:{0}".format, "REVERSE_KEY_FUNCTION": str}}
    assert run_checks(tags=["caches"]) == []


def test_keyspace_cache_names_all_foreign_options():
    with pytest.raises(ConfigurationError) as caught:
        make_config("keyspace://127.0.0.1/0", THEIRS | {"max_byte": 1})
    message = str(caught.value)
    assert all(words in message for words in (*THEIRS, BACKEND, "'on_error': 'miss'", "'secret'", "mean 'max_bytes'"))
    assert PASSWORD not in message


@pytest.mark.parametrize("backend", [BACKEND, NATIVE])
@pytest.mark.parametrize("location", ["/srv/cache", "keyspaces://127.0.0.1:1,127.0.0.1:2/3"])
def test_a_cache_url(backend, location):
    url = f"{location}?timeout_ms=300&serializer=json&evictable=false&compressor=none&key_prefix=shop"
    config = config_of(**environ.Env.cache_url_config(f"filecache:{url}", backend))
    assert config == make_config(
        location, {"timeout_ms": 300, "serializer": "json", "evictable": False, "compressor": None}
    )


def test_none_in_a_cache_url_is_also_a_durability():
    assert config_of(OPTIONS={"DURABILITY": "none"}).store.durability == "none"


def test_typed_access_follows_the_settings(settings, store_folder):
    settings.CACHES = {"default": {"BACKEND": NATIVE, "LOCATION": store_folder}}
    cache.set("a", 1)
    assert get_cache().get("a") == KeyspaceCache(store_folder, {}).get("a") == 1
    with pytest.raises(ConfigurationError, match="not a DjangoRedisCache"):
        get_cache(backend=DjangoRedisCache)


TYPED = """
from typing import assert_type
from django_keyspace.backend import DjangoRedisCache
from django_keyspace.cache import cache, get_cache

async def view() -> None:
    assert_type(cache.incr("a", default=0), int)
    assert_type(await cache.aincr("a", default=0), int)
    assert_type(get_cache("other").prune("a"), int)
    with cache.lock("job") as lease:
        assert_type(lease.token, int)
    switched = get_cache(backend=DjangoRedisCache)
    assert_type(switched.ttl("a"), int | None)
    assert_type(switched.incr("a", ignore_key_check=True), int)
    assert_type(switched.lock("job").extend(1, replace_ttl=True), bool)
    cache.prune(5)  # type: ignore[arg-type]
"""


@pytest.mark.exhaustive
@pytest.mark.slow
@pytest.mark.timeout(900)
def test_mypy_knows_the_methods(tmp_path):
    pytest.importorskip("mypy")
    (view := tmp_path / "view.py").write_text(TYPED)
    done = subprocess.run([sys.executable, "-m", "mypy", view], cwd=PACKAGE_ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.slow
def test_jedi_completes_the_methods(tmp_path, monkeypatch):
    jedi = pytest.importorskip("jedi")
    monkeypatch.setattr(jedi.settings, "cache_directory", str(tmp_path))
    script = jedi.Script("from django_keyspace.cache import cache\ncache.", environment=jedi.InterpreterEnvironment())
    assert {"get_many", "test_and_set", "seize"} <= {completion.name for completion in script.complete()}
