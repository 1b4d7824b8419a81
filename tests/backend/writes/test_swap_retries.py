"""A ``cas`` that is compared in the client still respects a rival's write between the comparison and the swap."""

from typing import Any

import pytest

from django_keyspace.backend import KeyspaceCache
from django_keyspace.backend.writes.planner import Planner


def set_tagged_after_comparison(monkeypatch: pytest.MonkeyPatch, cache: KeyspaceCache, value: object) -> None:
    """Let a rival store a value with tags, right after the next comparison."""
    compare = Planner._condition_holds
    rival_values = [value]

    def compare_and_set(*arguments: Any) -> bool:
        holds = compare(*arguments)
        if rival_values:
            cache.set("menu", rival_values.pop(), tags="dishes")
        return holds

    monkeypatch.setattr(Planner, "_condition_holds", compare_and_set)


def test_a_swap_from_missing_spares_a_tagged_value_of_a_rival(
    cache: KeyspaceCache, monkeypatch: pytest.MonkeyPatch
) -> None:
    cache.set("menu", "old", tags="dishes")
    cache.invalidate_tags("dishes")
    set_tagged_after_comparison(monkeypatch, cache, "theirs")
    assert not cache.cas("menu", None, "ours")
    assert cache.get("menu") == "theirs"


def test_a_swap_succeeds_if_a_rival_stores_the_expected_value_with_tags(
    cache: KeyspaceCache, monkeypatch: pytest.MonkeyPatch
) -> None:
    cache.set("menu", ["tea"])
    set_tagged_after_comparison(monkeypatch, cache, ["tea"])
    assert cache.cas("menu", ["tea"], ["jam"])
    assert cache.get("menu") == ["jam"]
