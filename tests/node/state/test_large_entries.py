"""An entry that is too large for one transaction leaves the same state as on a member that applies it at once."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from django_keyspace.exceptions import NoSpace
from django_keyspace.node.state.state_machine import Machine
from django_keyspace.store.stores.replicated import ReplicatedStore
from django_keyspace.store.writes import large_entries
from tests.node.state.helpers import NOW_MS, Host, write
from tests.operations import samples
from tests.store.helpers import MIB, small_options
from tests.store.logged import once, session_id, set_call

UNIONS = [samples.sample("sunionstore", number, 0) for number in range(20)]
COUNT, FAILS = ("incr", 0, b"count", 1, 0, None, 0), ("incr", 0, b"set", 1, 0, None, 0)


@pytest.fixture
def machines(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[Machine]]:
    """A member that takes 1 MiB in a transaction, and one without a limit."""
    monkeypatch.setattr(large_entries, "ENTRY_BYTES_MIN", MIB)
    monkeypatch.setattr(large_entries, "PART_BYTES", MIB // 4)
    host = Host(tmp_path)
    both = [host.open("limited", options=small_options(reply_bytes_max=MIB // 2)), host.open("unlimited")]
    for machine in both:
        machine.begin()
        write(machine, *samples.fill("set", 20, 10_000))
        for number in range(20):
            write(
                machine, set_call(b"%d" % number, bytes(200_000), kept=True), ("set_expiry", 0, b"%d" % number, 9_000)
            )
    yield both
    host.close()


@pytest.mark.parametrize(
    "calls",
    [
        [*UNIONS, COUNT],
        [("atomic", (), [COUNT, *UNIONS])],
        [COUNT, ("atomic", (), [COUNT, *UNIONS, FAILS]), COUNT],
        [("batch", [("atomic", (), [*UNIONS, FAILS])])],
        [("batch", [*UNIONS, ("atomic", (), [COUNT, UNIONS[0], FAILS]), ("atomic", (), [COUNT]), ("clear", 0, False)])],
        [("atomic", (), [COUNT, ("atomic", (), [*UNIONS, FAILS])])],
        [("atomic", (), [("batch", [*UNIONS, FAILS]), COUNT])],
        [("atomic", [(0, ("absent", b"set"))], UNIONS)],
        [("clear_expiries", 0)],
    ],
    ids=["calls", "atomic", "aborted", "in batch", "small blocks", "nested", "batch inside", "condition", "expiries"],
)
@pytest.mark.parametrize("again", [False, True])
def test_the_state_and_the_results_are_the_same(machines: list[Machine], calls: list[Any], again: bool) -> None:
    entry = [once(call, number, session_id(1, NOW_MS), again=again) for number, call in enumerate(calls, 1)]
    limited, unlimited = machines
    assert repr(write(limited, *entry)) == repr(write(unlimited, *entry))
    assert (limited.generation, unlimited.generation) == (2, 1)
    assert limited.digest_at() == unlimited.digest_at()
    assert write(limited, COUNT) == write(unlimited, COUNT)


def test_nothing_of_the_entry_is_visible_until_it_is_whole(
    machines: list[Machine], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    limited, unlimited = machines
    before, commit = limited.digest_at(), ReplicatedStore._commit

    def full_at_the_end(store: ReplicatedStore, *arguments: Any) -> None:
        if store is limited.store:
            return commit(store, *arguments)
        assert limited.digest_at() == before
        raise NoSpace("full")

    with monkeypatch.context() as patch, pytest.raises(NoSpace):
        patch.setattr(ReplicatedStore, "_commit", full_at_the_end)
        write(limited, *UNIONS)
    assert [path.name for path in (tmp_path / "limited").glob("store-*")] == ["store-1"]
    assert write(limited, *UNIONS) == write(unlimited, *UNIONS)
    assert limited.digest_at() == unlimited.digest_at()
