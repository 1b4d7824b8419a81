"""What an entry of the log holds."""

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from django_keyspace.exceptions import InvalidArgument, NotSupported
from django_keyspace.node.exit_codes import NewerLog
from django_keyspace.node.log import entry_builder
from django_keyspace.node.raft import CHANGE, COMMANDS, NOOP, BrokenInvariant, Entry
from django_keyspace.node.replication import entry_versions
from django_keyspace.node.state import entries
from django_keyspace.node.state.entries import ENTRY_VERSION, LoggedCalls, log_time_of, logged_calls, pack_calls
from django_keyspace.operations.collections import collection_call
from django_keyspace.protocol.large_frames import LONG_BYTES
from tests.node.replicas import Cluster, incr, once, put, session_of
from tests.store.helpers import spare_rows

VALUES = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(2**63), 2**64 - 1)
    | st.binary(max_size=20)
    | st.text(max_size=20)
    | st.floats(),
    lambda inner: st.lists(inner, max_size=4).map(tuple),
    max_leaves=12,
)

PUSH = collection_call(0, "rpush", [b"t", b"x"])
POP = collection_call(0, "lmpop", [b"1", b"t", b"left"])


@settings(max_examples=60, deadline=None)
@given(st.integers(0, 2**63), st.lists(st.tuples(st.text(max_size=9), VALUES), max_size=5).map(tuple))
def test_operations_round_trip(log_ms: int, calls: Any) -> None:
    entry = Entry(7, 3, COMMANDS, pack_calls(log_ms, calls))
    found = logged_calls(entry)
    assert repr(found) == repr(LoggedCalls(7, log_ms, calls))  # also nan, and True is not 1


def test_large_values_are_packed_as_any_other() -> None:
    calls = (("set", 0, b"k", b"v" * (LONG_BYTES + 1), "\ud800"), ("count", [1, 2, (3,)]), ("set", tuple(range(100))))
    assert pack_calls(2**40, calls, size_bytes=LONG_BYTES) == pack_calls(2**40, calls)
    with pytest.raises(InvalidArgument):
        pack_calls(1, [("set", object())], size_bytes=LONG_BYTES)


def test_the_log_time_is_read_without_the_operations() -> None:
    data = pack_calls(2**60, [put(b"k", b"v" * 1000)])
    assert log_time_of(Entry(3, 1, COMMANDS, data[:20])) == 2**60
    assert log_time_of(None) == log_time_of(Entry(3, 1, NOOP, b"")) == 0
    for broken in (data[:1], data[:3], b"\x01\x05"):
        with pytest.raises(BrokenInvariant, match="Entry 3 cannot be read"):
            log_time_of(Entry(3, 1, COMMANDS, broken))


def test_a_lone_surrogate_survives() -> None:
    assert logged_calls(Entry(1, 1, COMMANDS, pack_calls(5, [("set", "\ud800")]))).calls == (("set", "\ud800"),)


@pytest.mark.parametrize("kind", [NOOP, CHANGE])
def test_other_entries_hold_no_operations(kind: int) -> None:
    assert logged_calls(Entry(4, 2, kind, b"whatever it is")) == LoggedCalls(4, 0, ())


@pytest.mark.parametrize("value", [2**64, object(), {1, 2}])
def test_unserializable_operations_are_refused(value: Any) -> None:
    with pytest.raises(InvalidArgument, match=r"cannot be encoded for the log.*Nothing was changed"):
        pack_calls(1, [("set", value)])


@pytest.mark.parametrize("data", [b"", b"\x00"])
def test_rule_34_entry_without_a_version_is_refused(data: bytes) -> None:
    with pytest.raises(BrokenInvariant, match="Entry 9 cannot be read"):
        logged_calls(Entry(9, 1, COMMANDS, data))


def test_rule_34_entry_of_an_unknown_version_is_refused() -> None:
    with pytest.raises(NewerLog, match="Start it with the newer release"):
        logged_calls(Entry(9, 1, COMMANDS, pack_calls(1, [], ENTRY_VERSION + 1)))


def test_each_version_names_its_first_release() -> None:
    assert list(entries.FIRST_RELEASES) == list(range(1, ENTRY_VERSION + 1))


def test_each_member_reports_the_oldest_release_that_reads_its_log(cluster: Cluster) -> None:
    def reported() -> set[str]:
        return {node.runtime.describe((), {})["oldest_release"] for node in cluster}

    leader = cluster.leader()
    leader.write(incr())
    cluster.settle()
    assert reported() == {"0.13.0"}
    for node in cluster:
        node.shut_down()
        node.start()
    assert reported() == {"0.13.0"}


@pytest.mark.parametrize("body", [b"", b"\xc1", b"\x93\x01\x02\x03", b"\x05", pack_calls(1, [put(b"k")])[1:-1]])
def test_rule_34_an_entry_that_cannot_be_read_stops_the_node(body: bytes) -> None:
    with pytest.raises(BrokenInvariant, match="Entry 9 cannot be read"):
        logged_calls(Entry(9, 1, COMMANDS, bytes((ENTRY_VERSION,)) + body))


def test_rule_34_node_stops_at_an_unknown_entry_and_resumes_after_an_upgrade(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The others are of a newer release, and have turned its version on."""
    leader = cluster.leader()
    old, other = cluster.followers()
    leader.write(incr())
    cluster.settle()
    cluster.cut(old.name)
    with monkeypatch.context() as newer:
        newer.setattr(entries, "_VERSIONS", range(1, ENTRY_VERSION + 2))
        leader.runtime.raft.propose(bytes((ENTRY_VERSION + 1,)) + pack_calls(1, [incr()])[1:])
        cluster.until(lambda: leader.here(b"n") == other.here(b"n") == b"2")
    cluster.cut()
    cluster.until(lambda: not old.is_up)
    assert "newer release" in old.reason
    assert leader.write(incr()) == [3], "the others go on"
    with pytest.raises(NewerLog):
        old.start()
    with monkeypatch.context() as newer:
        newer.setattr(entries, "ENTRY_VERSION", ENTRY_VERSION + 1)
        newer.setattr(entries, "_VERSIONS", range(1, ENTRY_VERSION + 2))
        old.start()
        cluster.settle()
    assert old.here(b"n") == b"3"


def test_rule_34_a_leader_that_has_met_no_member_writes_the_base_version(cluster: Cluster) -> None:
    cluster.followers()[0].end()
    leader = cluster.leader()
    assert not leader.entry_versions
    leader.write(incr())
    index = leader.machine.applied_index
    assert leader.runtime.parts.journal.entries(index, index, 0)[0].data[0] == 5
    assert leader.write(PUSH) == [1]


@pytest.fixture
def low_base(monkeypatch: pytest.MonkeyPatch) -> None:
    """Leaders begin with version 1, so that version 2 can stand for one that a later release adds."""
    monkeypatch.setattr(entry_builder, "ENTRY_VERSION_BASE", 1)
    monkeypatch.setattr(entry_versions, "ENTRY_VERSION_BASE", 1)


@pytest.mark.usefixtures("low_base")
def test_rule_34_the_version_rises_when_all_members_read_it_and_an_operation_needs_it(cluster: Cluster) -> None:
    leader = cluster.leader()
    one, other = (follower.id for follower in cluster.followers())

    def version_of_next() -> int:
        leader.write(incr())
        (entry,) = leader.runtime.parts.journal.entries(leader.machine.applied_index, leader.machine.applied_index, 0)
        return entry.data[0]

    assert version_of_next() == 1, "nobody has said what he reads"
    leader.entry_versions |= {one: 2, other: 1}
    assert version_of_next() == 1
    leader.entry_versions[other] = 3
    assert version_of_next() == 1, "a downgrade is still possible"
    leader.write(PUSH)
    assert version_of_next() == 2


@pytest.mark.usefixtures("low_base")
def test_rule_34_logged_version_is_kept_while_a_member_is_unreachable(cluster: Cluster) -> None:
    leader = cluster.leader()
    leader.entry_versions |= {follower.id: 2 for follower in cluster.followers()}
    leader.write(PUSH)
    cluster.settle()
    leader.end()
    successor = cluster.leader()
    assert not successor.entry_versions, "it has not met the others, one of which is down"
    for _ in range(2):
        successor.write(incr())
        index = successor.machine.applied_index
        assert successor.runtime.parts.journal.entries(index, index, 0)[0].data[0] == 2
    assert successor.write(PUSH) == [2]


@pytest.mark.usefixtures("low_base")
def test_rule_34_a_new_leader_continues_the_version_of_the_log(cluster: Cluster) -> None:
    for node in cluster.nodes.values():
        node.entry_versions |= {other.id: 2 for other in cluster.nodes.values()}
    cluster.leader().write(PUSH)
    cluster.settle()
    cluster.leader().end()
    successor = cluster.leader()
    successor.write(incr())
    index = successor.machine.applied_index
    assert successor.runtime.parts.journal.entries(index, index, 0)[0].data[0] == 2


@pytest.mark.parametrize(
    ("sample", "calls"),
    [
        (b"\x02\x92\x05\x91\x97\xb0collection_write\x00\xa5rpush\x92\xc4\x01t\xc4\x01x\x00\x00\xc0", [PUSH]),
        (b"\x03\x92\x05\x91\x97\xb0collection_write\x00\xa5lmpop\x93\xc4\x011\xc4\x01t\xc4\x04left\x00\x00\xc0", [POP]),
    ],
    ids=["0.3.0", "0.4.0"],
)
def test_stored_entries_of_each_version(sample: bytes, calls: Any) -> None:
    logged = logged_calls(Entry(1, 1, COMMANDS, sample))
    assert logged.version == entries.version_needed(calls[0]) == sample[0]
    assert pack_calls(5, calls, logged.version) == pack_calls(logged.log_ms, logged.calls, logged.version) == sample


def test_a_stored_entry_of_version_4() -> None:
    logged = logged_calls(Entry(1, 1, COMMANDS, b"\x04\x92\x05\x91\x93\xa6remove\x00\xc4\x01t"))
    assert logged == LoggedCalls(1, 5, (("remove", 0, b"t"),), 4)


def test_a_stored_entry_of_version_6() -> None:
    sample = b"\x06\x92\xcf\x00\x00\x01\x00\x00\x00\x00\x00\x91\x91\xa6forget"
    assert logged_calls(Entry(1, 1, COMMANDS, sample)) == LoggedCalls(1, 2**40, (("forget",),), 6)
    assert entries.pack_forget(2**40) == sample
    assert entries.is_forget(Entry(1, 1, COMMANDS, sample))
    assert not entries.is_forget(Entry(1, 1, NOOP, sample))
    assert not entries.is_forget(Entry(1, 1, COMMANDS, pack_calls(5, [("sweep", 0)])))


def test_a_stored_entry_of_version_5() -> None:
    sample = b"\x05\x92\x05\x91\x92\xaefree_leftovers\xce\x00\x04\x00\x00"
    logged = logged_calls(Entry(1, 1, COMMANDS, sample))
    assert logged == LoggedCalls(1, 5, (("free_leftovers", 262_144),), 5)
    assert pack_calls(5, logged.calls, entries.version_needed(logged.calls[0])) == sample


@pytest.mark.parametrize(
    "deletion",
    [
        ("prune", 0, b"large"),
        ("clear", 0, False),
        ("delete", 0, b"large"),
        ("delete_many", 0, (b"small", b"large")),
        ("batch", (("clear", 0, True),)),
    ],
    ids=lambda call: call[0],
)
def test_a_large_deletion_frees_its_rows_later_on_all_members(cluster: Cluster, deletion: Any) -> None:
    leader = cluster.leader()
    leader.write(put(b"large", bytes(600_000), kept=False), put(b"small", bytes(20_000), kept=False))
    leader.write(deletion)
    assert spare_rows(leader.machine.store)
    cluster.until(lambda: not spare_rows(leader.machine.store))
    cluster.settle()
    assert len({node.machine.digest() for node in cluster.nodes.values()}) == 1


@pytest.mark.usefixtures("low_base")
def test_rule_34_an_operation_that_some_member_does_not_know_is_refused_alone(cluster: Cluster) -> None:
    leader = cluster.leader()
    one, other = (follower.id for follower in cluster.followers())
    leader.entry_versions |= {one: ENTRY_VERSION}
    newer = PUSH
    inside = ("atomic", (), (incr(), ("batch", (newer,))))
    wrapped = once(session_of(leader.runtime.log_time_ms()), 1, newer)
    refused = leader.write(incr(), newer, inside, wrapped, incr())
    assert refused[::4] == [1, 2]
    for error in refused[1:4]:
        assert isinstance(error, NotSupported)
        assert f"these nodes: {other.partition('.')[0]}" in str(error) and "Nothing was changed" in str(error)
    leader.entry_versions |= {other: 2}
    assert leader.write(newer, wrapped, inside) == [1, 2, (True, [3, [("ok", 3)]])]
    cluster.settle()
    assert len({node.here(b"t") for node in cluster.nodes.values()}) == 1
