"""Faults that are aimed at rare moments do meet them, and a long run insists on that."""

import sys
from collections import Counter
from collections.abc import Callable
from random import Random

import pytest

from django_keyspace.exceptions import NoSpace
from django_keyspace.node.io.disk import read_file, replace_file
from tests.sim import __main__ as command
from tests.sim import run
from tests.sim.complaints import complain
from tests.sim.disk import SimDisk
from tests.sim.run import AIMED_KINDS, KINDS, Outcome, Totals, run_seed

SEEDS = range(150)
"""They are run until every overlap has happened, which usually takes about a dozen."""


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_every_overlap_happens() -> None:
    totals = Totals(AIMED_KINDS)
    for seed in SEEDS:
        outcome = run_seed(seed, "aimed")
        complain(outcome)
        totals.add(outcome)
        if not totals.missing:
            break
    assert totals.missing == []
    assert totals.counts["undecided"] == 0


@pytest.mark.parametrize(("options", "kinds"), [([], KINDS), (["--profile", "aimed"], AIMED_KINDS)])
def test_a_long_run_fails_if_an_overlap_never_happened(
    options: list[str], kinds: tuple[str, ...], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    counts = Counter(kinds)
    monkeypatch.setattr(run, "run_seed", lambda seed, profile, log: Outcome(seed, "aimed", counts, 0, 0, 0, 0.0))
    monkeypatch.setattr(sys, "argv", ["sim", "--seeds", f"1-{command.SEEDS_FOR_KINDS}", *options])
    assert command.main() == 0
    del counts["overlap:refused_replacement"]
    assert command.main() == 1
    assert capsys.readouterr().out.endswith("Never happened: overlap:refused_replacement\n")


@pytest.fixture
def disk() -> SimDisk:
    """A disk with a durable file, and one that is neither synced nor named durably."""
    disk = SimDisk(Random(1))
    disk.make_folder("journal")
    replace_file(disk, "journal/old", b"durable")
    disk.create("journal/new").write_at(0, b"on its way")
    return disk


@pytest.mark.parametrize(
    ("operation", "do"),
    [
        ("sync", lambda disk: disk.open("journal/new").sync()),
        ("sync_folder", lambda disk: disk.sync_folder("journal")),
        ("rename", lambda disk: disk.rename("journal/new", "journal/old")),
        ("remove", lambda disk: disk.remove("journal/old")),
    ],
)
def test_an_operation_without_data_can_find_the_disk_full(
    disk: SimDisk, operation: str, do: Callable[[SimDisk], None]
) -> None:
    disk.no_room_for.add((operation, "journal"))
    with pytest.raises(NoSpace):
        do(disk)
    assert disk.names("journal") == ["new", "old"]
    assert disk.free_bytes() == 0
    disk.no_room_for = {(operation, "snapshots")}
    do(disk)


def test_a_power_cut_of_a_copy_loses_only_what_was_not_durable(disk: SimDisk) -> None:
    names = set()
    for seed in range(20):
        copy = disk.copy_of("journal", Random(seed))
        copy.crash()
        assert read_file(copy, "journal/old") == b"durable"
        names.add(tuple(copy.names("journal")))
    assert names == {("old",), ("new", "old")}
    assert read_file(disk, "journal/new") == b"on its way"
