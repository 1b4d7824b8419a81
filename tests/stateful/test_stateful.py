"""Short runs on fixed seeds, and a check that no public method is left out."""

from __future__ import annotations

import pytest

from django_keyspace.backend import KeyspaceCache
from tests.contract.test_coverage import public_names
from tests.stateful.run import METHODS, run

WITH_OWN_ACTIONS = {"batch", "atomic", "memoize", "incr_version", "decr_version"}
EXEMPT = {
    "touches no record": "close shutdown status report size members last_read last_status cull_num",
    "is Django's own helper": "make_key make_and_validate_key validate_key get_backend_timeout",
    "is touch with another unit of time": "expire_at pexpire pexpire_at",
    "only shows when time passes; tests/store/test_stateful.py has a clock": "set_expiry remove_expiry clear_expiries",
    "lists keys like keys() and match_regex(), without reading values": "iter_keys match_similar",
    "runs Lua on stored bytes, without the alias's serializer": "script load_script",
    "holds no value and never degrades to a miss": "lock",
}


def test_every_public_method_is_covered_or_exempt() -> None:
    known = {*METHODS, *WITH_OWN_ACTIONS, *" ".join(EXEMPT.values()).split()}
    assert public_names(KeyspaceCache) - known - {f"a{name}" for name in known} == set()


@pytest.mark.parametrize("seed", range(16))
def test_folder(seed: int) -> None:
    run(seed, on_node=False)


@pytest.mark.node
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_node(seed: int) -> None:
    run(seed, on_node=True)
