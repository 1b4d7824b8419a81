"""The separators of a collection's tree, which all members of a cluster must choose alike."""

from itertools import combinations, product

from django_keyspace.store.collections.tree import separator_between


def test_a_separator_is_the_shortest_prefix_that_sorts_after_the_lower_key() -> None:
    keys = sorted(bytes(key) for length in range(4) for key in product(b"\0a\xff", repeat=length))
    for low, high in combinations(keys, 2):
        separator = separator_between(low, high)
        assert high.startswith(separator)
        assert separator[:-1] <= low < separator
