"""Short fault injection runs with fixed seeds and the main faults. ``python -m tests.cluster`` runs more."""

import subprocess
import sys
import time
from pathlib import Path

import pytest

from django_keyspace.store.records.tag_records import UNCOUNTED_KEY
from tests.node.etcd.servers import needs_etcd
from tests.sim.checker import check
from tests.sim.history import Event
from tests.sim.model import pack_record

from .nemesis.clocks import Clocks
from .nemesis.disks import why_no_hanging_disks, why_no_small_disks
from .nemesis.faults import NEED_CUTS, NEED_DISKS, TELLS
from .nemesis.namespaces import why_no_namespaces
from .nemesis.place import running_place
from .nemesis.run import ROOT, run
from .nemesis.verify import Broken, check_once, check_totals, without_marker

FAULTS = (
    "kill_leader", "freeze_leader", "cut_off_leader_from_all", "deafen_leader", "kill_all", "restart_each", "wipe_follower",
)  # fmt: skip


def trouble(folder: Path, seed: int, faults: tuple[str, ...], disks: str = "", log: str = "") -> None:
    net = "plain" if set(faults).isdisjoint(NEED_CUTS) else "proxy"
    with running_place(folder, disks=disks, net=net, log=log) as place:
        try:
            result = run(place, seed, faults, folder)
        except BaseException:
            for name, node in place.nodes.items():
                print(f"--- {name}\n{node.errors()[-4000:]}")
            raise
    print("\n".join(result.lines()))
    assert set(result.faults) - {"lose_writes_and_recover"} == set(faults)
    assert result.patient["ok"] > 10 * len(faults)
    if TELLS.keys().isdisjoint(faults):
        assert not result.errors  # a client that waits long enough always gets an answer
    assert result.checked.verdict == "right"


def skip_for(reason: str | None) -> None:
    """Not before the test runs: finding out takes a moment."""
    if reason is not None:
        pytest.skip(reason)


@pytest.mark.timeout(300)
@pytest.mark.exhaustive
def test_answers_stay_correct_under_faults(tmp_path: Path) -> None:
    trouble(tmp_path, 1, FAULTS)


@pytest.mark.timeout(300)
@pytest.mark.exhaustive
def test_answers_stay_correct_with_full_disks(tmp_path: Path) -> None:
    skip_for(why_no_small_disks())
    trouble(tmp_path, 2, NEED_DISKS, "small")


@pytest.mark.timeout(300)
@pytest.mark.exhaustive
def test_answers_stay_correct_with_hanging_disks(tmp_path: Path) -> None:
    skip_for(why_no_hanging_disks())
    trouble(
        tmp_path,
        3,
        ("hang_disk_of_leader", "hang_disk_of_follower", "slow_disk_of_leader", "freeze_files_of_leader"),
        "hanging",
    )


@pytest.mark.timeout(300)
@pytest.mark.exhaustive
def test_answers_stay_correct_with_clock_skew(tmp_path: Path) -> None:
    trouble(tmp_path, 5, ("set_clock_of_leader", "set_clocks_apart"))


@needs_etcd
@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.exhaustive
def test_answers_stay_correct_under_etcd_faults(tmp_path: Path) -> None:
    faults = ("kill_leader", "kill_leader_of_etcd", "cut_off_leader", "lose_lease", "compact_under_a_frozen_follower")
    trouble(tmp_path, 6, (*faults, "wipe_follower"), log="etcd")


def test_a_clock_can_be_set(tmp_path: Path) -> None:
    """All wall clock functions agree, and the monotonic clock is unaffected."""
    clocks = Clocks(tmp_path)
    script = "import time; print(*(int(t) for t in (time.time(), time.time_ns() / 1e9, time.clock_gettime(0), time.monotonic())))"
    for ahead_s in (0, 3600, -3600):
        clocks.set("n1", ahead_s)
        now_s, steady_s = time.time(), time.monotonic()
        done = subprocess.run(
            [*clocks.within("n1"), sys.executable, "-P", "-c", script], capture_output=True, text=True, check=True
        )
        *walls_s, later_s = map(int, done.stdout.split())
        assert all(now_s + ahead_s - 1 <= wall_s <= time.time() + ahead_s for wall_s in walls_s)
        assert steady_s - 1 <= later_s <= time.monotonic()


@pytest.mark.timeout(300)
@pytest.mark.exhaustive
def test_answers_stay_correct_with_packet_loss() -> None:
    """In a process that has a network of its own."""
    skip_for(why_no_namespaces())
    faults = "cut_off_leader_from_all,deafen_leader,mute_leader,cut_one_pair,unplug_leader"
    command = [sys.executable, "-m", "tests.cluster", "--minutes", "0", "--seed", "4", "--nodes", "3"]
    done = subprocess.run(
        [*command, "--net", "namespaces", "--faults", faults], cwd=ROOT, capture_output=True, text=True, check=False
    )
    print(done.stdout, done.stderr)
    assert done.returncode == 0
    assert "net namespaces" in done.stdout
    assert done.stdout.rstrip().endswith(": right")


# --- The checks detect faults -----------------------------------------------------------------------------------------


class Records:
    """An engine that has some records."""

    def __init__(self, records: dict[bytes, bytes]) -> None:
        self.records = records

    def execute(self, name: str, database: int, keys: bytes | list[bytes]) -> object:
        return self.records.get(keys) if isinstance(keys, bytes) else [self.records.get(key) for key in keys]


def once(value: bytes, outcome: str = "ok") -> Event:
    return Event("c", 1, ("set", 0, b"once:" + value, (2, 0, value), None, "always"), 1, 2, outcome, True)


def count(delta: int, outcome: str = "ok") -> Event:
    return Event("c", 1, ("incr", 0, b"total:0", delta, 0, None, 0), 1, 2, outcome, 1)


@pytest.mark.parametrize(("phantom", "verdict"), [(None, "right"), (b"a", "wrong"), (UNCOUNTED_KEY, "wrong")])
def test_the_marker_does_not_join_the_keys_read_with_it(phantom: bytes | None, verdict: str) -> None:
    engine = Records({phantom: pack_record((2, 0, b"never written"))})
    reads = [("get_many", 0, (key, UNCOUNTED_KEY)) for key in (b"a", b"b")]
    report = check(
        without_marker(Event(f"c{number}", 1, call, 1, 2, "ok", tuple(engine.execute(*call))))
        for number, call in enumerate(reads)
    )
    assert (report.verdict, report.parts) == (verdict, 1 if phantom == UNCOUNTED_KEY else 2)


def test_a_missing_write_is_noticed() -> None:
    engine = Records({b"once:a": pack_record((2, 0, b"a"))})
    check_once(engine, [once(b"a"), once(b"b", "unknown"), once(b"c", "refused")])
    with pytest.raises(Broken, match=r"once:b.*was acknowledged, and is missing"):
        check_once(engine, [once(b"a"), once(b"b")])
    engine.records[b"once:b"] = pack_record((2, 0, b"a"))
    with pytest.raises(Broken, match="once:b' holds"):
        check_once(engine, [once(b"b")])


@pytest.mark.parametrize("found", [b"1", b"5", b"6"])
def test_lost_or_duplicate_increment_is_detected(found: bytes) -> None:
    events = [count(1), count(1), count(2, "unknown"), count(100, "refused")]
    for right in (b"2", b"3", b"4"):
        check_totals(Records({b"total:0": pack_record((3, 0, right))}), events)
    with pytest.raises(Broken, match="must be from 2 to 4"):
        check_totals(Records({b"total:0": pack_record((3, 0, found))}), events)
