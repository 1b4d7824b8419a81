"""Members of different releases must store the same pages, whichever way they pack them."""

from collections.abc import Iterator
from random import Random

import pytest

from django_keyspace.store.collections import tree


def states(is_sorted: bool, seed: int) -> Iterator[tuple[bytes, int, dict[int, bytes | None]]]:
    """Grow and shrink a tree by small commands. Yields the root, the size and the written pages after each."""
    random, stored, root, next_number, size_bytes = Random(seed), dict[int, bytes](), b"", 0, 0
    keys: list[bytes] = []
    for turn in range(1200):
        pages = tree.Pages(lambda number, _: stored[number], next_number, size_bytes)
        entries = tree.Tree(pages, root, is_sorted=is_sorted, has_values=is_sorted)
        for _ in range(random.choice([1, 1, 2, 2, 3])):
            at, new = random.randrange(len(keys) or 1), random.randbytes(random.choice([3, 4, 9]))
            if len(keys) < 2 or random.random() < (0.7 if turn < 600 else 0.2):
                keys.append(new)
                entries.put(new, turn) if is_sorted else entries.insert(at, [new])
            elif not is_sorted:
                entries.cut(at, at + 1)
                keys.pop()
            elif random.random() < 0.3:
                entries.put(keys[at], random.choice([0, 2**40]))
            else:
                entries.remove(keys.pop(at))
        root = entries.pack()
        stored.update({number: packed for number, packed in pages.writes.items() if packed})
        next_number, size_bytes = pages.next_number, pages.size_bytes
        yield root, size_bytes, pages.writes


@pytest.mark.usefixtures("tiny_pages")
@pytest.mark.parametrize("is_sorted", [True, False])
@pytest.mark.parametrize("decoded_max", [3, 256])
def test_the_fast_path_stores_the_same_pages(
    is_sorted: bool, decoded_max: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tree, "_DECODED_MAX", decoded_max)
    roots, pack_paths = [], tree.Tree._pack_paths
    monkeypatch.setattr(tree.Tree, "_pack_paths", lambda *given: roots.append(pack_paths(*given)) or roots[-1])
    fast = list(states(is_sorted, decoded_max))
    assert 20 < roots.count(None) < len(roots) - 100, "some commands split or merge, and others do not"
    monkeypatch.setattr(tree, "_FEW_CHANGES", 0)
    roots.clear()
    assert list(states(is_sorted, decoded_max)) == fast
    assert not roots
