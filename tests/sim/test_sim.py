"""Fixed seeds of the simulated cluster, each kind of fault among them; the same seed, the same trace; the simulator's parts."""

import os
import subprocess
import sys
from collections import Counter

import pytest

from tests.sim import early, leases, network
from tests.sim.complaints import complain
from tests.sim.profiles import PROFILES
from tests.sim.run import KINDS, Outcome, Totals, run_many, run_seed
from tests.sim.world import Life, Violated, World

CHUNK = 6
CHUNKS = 6
"""So many times so many seeds, of all profiles."""
RICH_SEEDS = [*range(1500, 1600), *range(1000, 1500)]
"""Seeds of the full mix and the aimed one. They are run until every kind of fault has happened.

Seed 1500 comes first, because it has the rarest kind: ``overlap:entries_behind_refused_replacement``.
"""


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("chunk", range(CHUNKS))
def test_seeds(chunk: int) -> None:
    run_many(range(chunk * CHUNK, (chunk + 1) * CHUNK), tell=complain)


@pytest.mark.slow
@pytest.mark.parametrize("log", ["bundled", "etcd"])
def test_busy_nodes_cause_no_election(log: str) -> None:
    assert run_many(range(2), profile="busy", log=log, tell=complain).counts["fault:stall"]


@pytest.mark.slow
@pytest.mark.parametrize("log", ["bundled", "etcd"])
def test_members_catch_up_despite_slow_passes_over_snapshots(log: str) -> None:
    counts = run_many(range(4), profile="slow passes", log=log, tell=complain).counts
    assert counts["slow_pass"] and counts["install"]


@pytest.mark.slow
@pytest.mark.parametrize("log", ["bundled", "etcd"])
def test_nodes_with_a_backlog_do_not_keep_the_leadership(log: str) -> None:
    assert run_many(range(6), profile="slow appliers", log=log, tell=complain).counts["fault:backlog"]


@pytest.mark.slow
@pytest.mark.parametrize("log", ["bundled", "etcd"])
def test_the_rows_that_deletions_leave_are_freed_alike_everywhere(log: str) -> None:
    assert run_many(range(4), profile="deletions", log=log, tell=complain).counts["free_leftovers"] > 20


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("log", ["bundled", "etcd"])
def test_no_client_can_read_an_outdated_copy(log: str) -> None:
    counts = run_many(range(12), profile="read leases", log=log, tell=complain).counts
    # The mix for etcd does not reorder messages, so no reply overtakes another.
    assert {kind for kind in leases.KINDS if not counts[kind]} <= ({"lease:overtaken"} if log == "etcd" else set())
    assert counts["lease:read"] > 1_000
    assert counts["undecided"] == 0


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("profile", ["bursts", "troubled bursts"])
def test_early_answers_are_lost_only_when_the_cache_is_emptied(profile: str) -> None:
    counts = run_many(range(8), profile=profile, tell=complain).counts
    assert counts["early:answer"] > 100
    assert counts["undecided"] == 0


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.exhaustive
def test_every_kind_of_fault_strikes_a_burst() -> None:
    totals = Totals(early.KINDS)
    for seed in range(8, 300):
        outcome = run_seed(seed, "bursts")
        complain(outcome)
        totals.add(outcome)
        if not totals.missing:
            break
    assert totals.missing == []


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.exhaustive
def test_every_kind_of_fault_happens() -> None:
    totals = Totals()
    for seed in RICH_SEEDS:
        outcome = run_seed(seed, "everything" if seed % 3 else "aimed")
        complain(outcome)
        totals.add(outcome)
        if not totals.missing:
            break
    assert totals.missing == []
    assert totals.counts["undecided"] == 0


@pytest.mark.timeout(300)
@pytest.mark.exhaustive
def test_the_same_seed_gives_the_same_trace() -> None:
    """In two processes with different hash seeds, and whether or not anybody reads the trace."""
    found = set()
    for hash_seed, option in (("1", "--quiet"), ("2", "--to=0.1")):
        command = [sys.executable, "-m", "tests.sim", "--seed", "7", "--profile", "everything", option]
        run = subprocess.run(
            command, env={**os.environ, "PYTHONHASHSEED": hash_seed}, capture_output=True, text=True, check=False
        )
        assert run.returncode == 0, run.stdout + run.stderr
        found.add(run.stdout.splitlines()[-1].rpartition(" digest ")[2])
    assert len(found) == 1
    assert run_seed(8, "everything").digest == run_seed(8, "everything").digest
    assert f"{run_seed(7, 'everything').digest:08x}" in found


def test_summary_lists_faults_that_never_occurred() -> None:
    totals = Totals()
    totals.add(Outcome(1, "calm", Counter({"loss": 2}), 3_600_000_000, 10, 0, 0.5))
    assert "loss" not in totals.missing
    assert set(totals.missing) == set(KINDS) - {"loss"}
    lines = list(totals.lines())
    assert lines[0].startswith("1 seeds, 1.0 virtual hours, 10 operations of clients")
    assert lines[-1].startswith("Never happened: fault:all_down")


def test_every_fault_is_implemented() -> None:
    from tests.sim.faults import Spirit

    for _, profile in PROFILES:
        for name in profile.faults:
            assert callable(getattr(Spirit, name))


# --- The parts --------------------------------------------------------------------------------------------------------


def test_events_run_in_order_and_skip_dead_processes() -> None:
    world, seen = World(1), []
    life = Life("n1", lambda: None)
    world.at(20, None, seen.append, "c")
    world.at(10, None, seen.append, "a")
    world.at(10, None, seen.append, "b")
    world.at(15, life, seen.append, "of the dead")
    world.at(16, None, seen.append, "cancelled").cancel()
    life.dead = True
    world.run_until(30)
    assert seen == ["a", "b", "c"]
    assert world.now_us == 30


def test_events_for_a_paused_process_wait_until_it_resumes() -> None:
    world, seen = World(1), []
    life = Life("n1", lambda: None)
    life.paused = True
    world.at(5, life, seen.append, "a")
    world.at(6, life, seen.append, "b")
    world.run_until(10)
    assert seen == []
    world.wake(life, lambda events: events[::-1])
    world.run_until(10)
    assert seen == ["b", "a"]


def test_random_streams_are_independent_by_name() -> None:
    world = World(5)
    assert world.random("a").random() == World(5).random("a").random() != world.random("b").random()


def test_frame_with_non_plain_values_is_detected() -> None:
    world = World(1)
    net = network.Network(world, lambda *arguments: None)
    net.send("n1", "n1.a", "n2", "n2.a", ("raft", ["a list arrives as a tuple"]))
    with pytest.raises(Violated, match="plain values"):
        world.run_until(1_000_000)


def test_links_drop_duplicate_and_delay() -> None:
    world, arrived = World(3), []
    net = network.Network(world, lambda *frame: arrived.append(frame[-1][0]))
    net.weather = network.Weather(loss=0.2, duplicate=0.2, reorder=1.0, spike=0.1)
    for number in range(300):
        net.send("n1", "n1.a", "n2", "n2.a", (number,))
        world.run_until(world.now_us + 200)
    world.run_until(world.now_us + 10_000_000)
    assert len(set(arrived)) == 300 - world.counts["loss"]
    assert len(arrived) == len(set(arrived)) + world.counts["duplicate"]
    assert arrived != sorted(arrived)
    assert world.counts["reorder"] and world.counts["spike"]


def test_a_cut_link_carries_nothing() -> None:
    world, arrived = World(3), []
    net = network.Network(world, lambda *frame: arrived.append(frame[-1][0]))
    net.send("n1", "n1.a", "n2", "n2.a", (1,))  # under way when the link is cut
    net.cut.add(("n1", "n2"))
    net.send("n1", "n1.a", "n2", "n2.a", (2,))
    net.send("n2", "n2.a", "n1", "n1.a", (3,))
    world.run_until(10_000_000)
    assert arrived == [3]
    assert (world.counts["lost_in_flight"], world.counts["cut_frame"]) == (1, 1)
