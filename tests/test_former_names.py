"""Modules are found by the paths that they had in earlier releases."""

from __future__ import annotations

import subprocess
import sys
from importlib import import_module

import pytest

from django_keyspace._utils.former_names import MODULES
from django_keyspace.backend import KeyspaceCache

SCRIPT = """
import sys
from django_keyspace import wire, keyspace
from django_keyspace.backend.kyoto import client
from django_keyspace.backend.kyoto.tycoon import KyotoTycoon
from django_keyspace.kyoto import KyotoTycoon as today
import django_keyspace.protocol.frames as frames
assert wire is frames and KyotoTycoon is today
assert frames.__spec__.name == frames.__name__ == "django_keyspace.protocol.frames"
assert client.__name__ == "django_keyspace.kyoto.base_client"
try:
    import django_keyspace.nothing
except ModuleNotFoundError as error:
    assert error.name == "django_keyspace.nothing"
else:
    raise SystemExit("found")
"""


@pytest.mark.parametrize("name", sorted(MODULES))
@pytest.mark.slow
def test_both_names_give_the_same_module(name: str) -> None:
    assert import_module(f"django_keyspace.{name}") is import_module(f"django_keyspace.{MODULES[name]}")


@pytest.mark.parametrize(
    "path",
    [
        "borrowed_names.BorrowedNames",
        "bulk_commands.BulkMethods",
        "collections.methods.CollectionMethods",
        "commands.ExtraMethods",
        "dirty_reads.DirtyMethods",
        "django_redis_names.RedisNames",
        "former_bases.FormerBases",
        "key_search.SearchMethods",
        "keys.KeyMethods",
        "mixin_base.Methods",
        "scans.ListingMethods",
        "scripts.ScriptMethods",
        "single_flight.FlightMethods",
    ],
)
def test_a_former_base_of_the_cache_is_found_where_it_was(path: str) -> None:
    module, name = path.rsplit(".", 1)
    assert issubclass(KeyspaceCache, getattr(import_module(f"django_keyspace.backend.{module}"), name))


def test_in_a_fresh_process() -> None:
    done = subprocess.run([sys.executable, "-c", SCRIPT], capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr
