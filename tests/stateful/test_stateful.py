"""Short runs on fixed seeds, and a check that no public method is left out."""

from operator import itemgetter
from typing import Any

import pytest

from django_keyspace.backend import KeyspaceCache
from django_keyspace.backend.methods.collections import CollectionMethods
from django_keyspace.backend.outages import outdated_keys
from django_keyspace.backend.tagging import tag_store
from django_keyspace.backend.writes.planner import Planner
from tests.contract.public_api import public_names
from tests.stateful.run import METHODS, run
from tests.store.helpers import tiny_pieces

EXPAND = Planner._expand
WITH_OWN_ACTIONS = {"batch", "atomic", "memoize", "incr_version", "decr_version"}
EXEMPT = {
    "touches no record": "close shutdown status report size members last_read last_status cull_num",
    "is Django's own helper": "make_key make_and_validate_key validate_key get_backend_timeout",
    "is touch with another unit of time": "expire_at pexpire pexpire_at",
    "only shows when time passes; tests/store/test_stateful.py has a clock": "set_expiry remove_expiry clear_expiries",
    "lists keys like keys() and match_regex(), without reading values": "iter_keys match_similar",
    "returns a part of what get() or list_key_values() does": "get_part get_range iter_from",
    "runs Lua on stored bytes, without the alias's serializer": "script load_script",
    "has a model of its own in test_collections.py": " ".join(vars(CollectionMethods)),
    "holds no value and never degrades to a miss": "lock",
}


def test_every_public_method_is_covered_or_exempt() -> None:
    known = {*METHODS, *WITH_OWN_ACTIONS, *" ".join(EXEMPT.values()).split()}
    assert public_names(KeyspaceCache) - known - {f"a{name}" for name in known} == set()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(16))
def test_folder(seed: int) -> None:
    run(seed, on_node=False)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(16, 20))
def test_folder_with_tiny_pieces(seed: int) -> None:
    with tiny_pieces():
        run(seed, on_node=False)


@pytest.mark.node
@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.exhaustive) for seed in (2, 3))])
def test_node(seed: int) -> None:
    run(seed, on_node=True)


def keep_unreadable_records(planner: Planner, call: Any) -> Any:
    return planner._write(call)


def compare_stored_bytes(planner: Planner, call: Any, forms: Any) -> Any:
    return ([call], itemgetter(-1)) if call[0] == "cas" and call[2][0] == "value" else EXPAND(planner, call, forms)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("owner", "name", "fault", "on_node"),
    [
        pytest.param(Planner, "_write_or_discard", keep_unreadable_records, False, id="unreadable records stay"),
        pytest.param(tag_store, "_start_of", lambda tags: b"", False, id="the start is not checked"),
        pytest.param(Planner, "_expand", compare_stored_bytes, False, id="blocks compare compressed bytes"),
        pytest.param(outdated_keys, "_renews", bool, True, id="failed writes leave old values", marks=pytest.mark.node),
    ],
)
def test_a_planted_fault_is_found(
    monkeypatch: pytest.MonkeyPatch, owner: object, name: str, fault: object, on_node: bool
) -> None:
    monkeypatch.setattr(owner, name, fault)
    with pytest.raises(AssertionError):
        for seed in range(1, 40):
            run(seed, on_node=on_node)
