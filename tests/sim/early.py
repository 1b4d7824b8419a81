"""Early answers in the simulator: what must hold, and faults that are aimed at bursts of cache writes.

A member of 0.20.0 is today's code that announces entry version 5, ignores marks, and must get no frame that it would
reject. Like the real one, it opens only a folder whose ``node.json`` has format 2, and stops at a newer entry.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from django_keyspace.node.raft import COMMANDS, AppendRequest, Entry, SnapshotRequest, UnsureVote
from django_keyspace.node.raft.messages import code_of
from django_keyspace.node.raft.quorum import majority
from django_keyspace.node.replication.peer_messages import EARLY_FRAMES, RAFT
from django_keyspace.node.state.entries import is_forget, logged_calls
from django_keyspace.node.state.identity import read_identity
from django_keyspace.node.state.mark import MARK_FILE
from django_keyspace.operations import FORGET_SINCE, is_upkeep
from django_keyspace.store.stores.draft import tables_of
from tests.sim.workload import CACHED_KEYS
from tests.sim.world import Violated

if TYPE_CHECKING:
    from tests.sim.cluster import SimCluster
    from tests.sim.node import SimNode

ANSWER = "answer"
MARK = "mark"
UNSURE = "unsure"
FORGET = "forget"
PADDING = "padding"
CHANCES = {ANSWER: 0.025, MARK: 0.04, UNSURE: 0.2, FORGET: 0.4, PADDING: 0.3}
"""The share of each moment that is hit."""
BURST_STRIKES = {
    "kill_all": 3.0, "kill_some": 3.0, "cut_all": 3.0, "cut_majority": 3.0, "cut_minority": 3.0, "stop_all": 1.0,
    "fill_all": 1.0, "fill_one": 1.0, "break_tails": 1.0, "depose": 1.5, "change_members": 2.0, "hand_over": 1.0,
    "slow_disks": 2.0, "downgrade": 1.5,
}  # fmt: skip
"""Weights of what follows an early answer."""
MEMBER_STRIKES = ("kill", "power_cut", "power_cut_somewhere", "shutdown", "pause")
KINDS = (
    *(f"early:strike:{name}" for name in BURST_STRIKES),
    *(f"early:hit:{moment}" for moment in CHANCES),
    "early:answer", "early:taken_back", "early:unsure_vote", "early:not_taken_back", "early:forget", "early:lost",
    "early:old_member", "early:compared",
)  # fmt: skip
"""The events that must occur in many seeds of the mix ``bursts``."""


def is_new_frame(frame: tuple[Any, ...]) -> bool:
    """Whether release 0.20.0 would reject a frame."""
    return frame[0] in EARLY_FRAMES or frame[:2] == (RAFT, code_of(UnsureVote))


def brings_forget(cluster: SimCluster, frame: tuple[Any, ...]) -> bool:
    """Whether a frame may bring entries that release 0.20.0 cannot apply."""
    if frame[:2] == (RAFT, code_of(AppendRequest)):
        return any(kind == COMMANDS and data[0] >= FORGET_SINCE for _, _, kind, data in frame[7])
    is_snapshot = frame[0] != RAFT or frame[1] == code_of(SnapshotRequest)
    return is_snapshot and bool(cluster.early_watch.forgets)


class EarlyWatch:
    """Checks that an answered entry is lost only to a FORGET, and that only power cuts or failing disks cause one.

    Attributes:
        forgets: the committed FORGET entries.
        on_moment: called with a node and the name of a rare moment.
    """

    def __init__(self, cluster: SimCluster) -> None:
        self.cluster = cluster
        self.world = cluster.world
        self.counts = cluster.world.counts
        self.forgets: list[Entry] = []
        self.on_moment: Callable[[SimNode, str], None] = lambda node, moment: None
        self.answered_terms: dict[int, set[int]] = {}
        self.doubtful: set[str] = set()
        """The members that have a reason to be unsure."""
        self.unsure_voters: dict[int, set[str]] = {}
        self.forget_logged_us: dict[int, int] = {}

    # --- Members ------------------------------------------------------------------------------------------------------

    def lost_power(self, node: SimNode) -> None:
        """A machine has restarted."""
        if node.disk.has(MARK_FILE):
            self.doubtful.add(node.id)

    def recovers(self, node: SimNode, mark: Any, journal: Any) -> Callable[[], None]:
        """Return a mark's ``recover``, checked: within one boot, only a disk error may leave a member unsure."""
        recover = mark.recover

        def faults() -> int:
            return sum(node.disk.counts[kind] for kind in ("eio_read", "eio_sync", "enospc"))

        def checked() -> None:
            if not node.disk.has(MARK_FILE):
                self.doubtful.discard(node.id)
            faults_before = faults()
            last_index = journal.last_index()
            try:
                recover()
            finally:
                if faults() > faults_before or (not mark.is_sure and not journal.has_room()):
                    self.doubtful.add(node.id)
                    self.counts["early:not_taken_back"] += not mark.is_sure
            self.counts["early:taken_back"] += journal.last_index() - last_index
            if not mark.is_sure:
                if node.id not in self.doubtful:
                    raise Violated(f"{node.id} is unsure without a power cut or a disk error")
                self.on_moment(node, UNSURE)

        return checked

    def started(self, node: SimNode) -> None:
        """Watch a new process."""
        runtime = node.runtime
        offers = runtime.offers
        offer, on_held, call, pad = offers.offer, offers.on_held, node.writer.call, runtime._pad_log
        unanswered: list[Entry] = []

        def watched_offer(data: bytes) -> Entry:
            entry = offer(data)
            self.cluster.watch.saw_entries(node, [entry])
            unanswered.append(entry)
            return entry

        def watched_on_held(index: int) -> None:
            for entry in unanswered:
                if entry.index <= index and entry.term == runtime.term:
                    self.saw_answer(node, entry)
            unanswered[:] = [entry for entry in unanswered if entry.index > index and entry.term == runtime.term]
            on_held(index)

        def watched_call(work: Any, done: Any) -> None:
            if "_change_mark" in getattr(work, "__qualname__", ""):
                self.on_moment(node, MARK)
            call(work, done)

        def watched_pad() -> None:
            last_index = runtime.raft.last_index
            pad()
            if runtime.raft.last_index > last_index:
                self.on_moment(node, PADDING)

        offers.offer = watched_offer
        offers.on_held = watched_on_held
        node.writer.call = watched_call
        runtime._pad_log = watched_pad
        self.counts["early:old_member"] += node.is_old

    # --- Entries ------------------------------------------------------------------------------------------------------

    def saw_ready(self, node: SimNode, ready: Any) -> None:
        """A core has said what is to be done."""
        for message in ready.messages:
            if isinstance(message, UnsureVote):
                self.counts["early:unsure_vote"] += 1
                self.unsure_voters.setdefault(message.term, set()).add(node.id)
        if node.leads and ready.entries and is_forget(entry := ready.entries[-1]) and entry.term == node.raft.term:
            self.saw_forget(node, entry)

    def saw_forget(self, node: SimNode, entry: Entry) -> None:
        """A leader has logged FORGET."""
        voters = set(node.raft.membership.voters)
        unsure = voters & {node.id, *self.unsure_voters.get(entry.term, ())}
        if len(unsure) < majority(len(voters)) or (node.id in voters and node.id not in self.doubtful):
            raise Violated(f"{node.id} empties the cache, and of its voters only {sorted(unsure)} may be unsure")
        self.world.note(node.host, f"logs FORGET at {entry.index}")
        self.forget_logged_us[entry.term] = self.world.now_us
        self.on_moment(node, FORGET)

    def saw_answer(self, node: SimNode, entry: Entry) -> None:
        """A leader may answer a light entry."""
        self.counts["early:answer"] += 1
        self.answered_terms.setdefault(entry.index, set()).add(entry.term)
        if (known := self.cluster.watch.committed.get(entry.index)) is not None:
            self.check_survival(known[0])
        self.on_moment(node, ANSWER)

    def saw_committed(self, entry: Entry) -> None:
        """An entry is committed for the first time."""
        if is_forget(entry):
            self.counts["early:forget"] += 1
            self.forgets.append(entry)
        self.check_survival(entry)

    def compare_with_draft(self, node: SimNode, applied_index: int) -> None:
        """If a leader has just applied an entry of its draft, its store has the drafted rows."""
        drafted = [entry for entry in node.runtime.light_entries.draft.entries if entry.index <= applied_index]
        committed, _ = self.cluster.watch.committed[applied_index]
        if not drafted or drafted[-1].index != applied_index or committed.term != node.raft.term:
            return
        rows = {address: value for entry in drafted for address, value in entry.rows.items()}

        def read_rows(txn: Any, environment: Any) -> dict[Any, Any]:
            handles = {table: handle for handle, table in tables_of(environment).items()}
            return {(table, key): txn.get(key, db=handles[table]) for table, key in rows}

        self.counts["early:compared"] += 1
        if (stored := node.read_transaction("compare", read_rows)) != rows:
            raise Violated(f"{node.id} has drafted {rows!r:.400} up to {applied_index}, and applied {stored!r:.400}")

    def check_survival(self, committed: Entry) -> None:
        """A committed entry replaces an answered one only after a FORGET, and gives its revision to no other write."""
        for term in sorted(self.answered_terms.get(committed.index, set()) - {committed.term}):
            if not self.is_forgotten(committed.index, term):
                raise Violated(f"Entry {committed.index} of term {term} was answered, and is lost without a FORGET")
            if not is_forget(committed) and not all(map(is_upkeep, logged_calls(committed).calls)):
                raise Violated(f"The revision {committed.index} was answered in term {term}, and is used again")
            self.counts["early:lost"] += 1

    def is_forgotten(self, index: int, term: int) -> bool:
        return any(forget.index <= index and forget.term > term for forget in self.forgets)

    # --- Histories ----------------------------------------------------------------------------------------------------

    def saw_first_apply(self, index: int) -> None:
        """Put a FORGET into the history: each cached key is deleted between its logging and now."""
        for forget in self.forgets:
            if forget.index == index:
                history = self.cluster.history
                for key in CACHED_KEYS:
                    call = ("set", 0, key, (1, 0, b""), 0, "always")
                    ticket = history.begin(f"forget.{key.decode()}", call, self.forget_logged_us[forget.term])
                    history.finish(ticket, self.world.now_us, True)

    def is_padding(self, index: int) -> bool:
        """Whether an index is within the padding of a FORGET. A client may then have seen a later one, which was lost."""
        return any(0 <= index - forget.index < self.cluster.plan.light_entries for forget in self.forgets)

    def may_be_lost(self, index: int) -> bool:
        """Whether an entry with this index was answered, and then replaced."""
        committed, _ = self.cluster.watch.committed[index]
        return bool(self.answered_terms.get(index, set()) - {committed.term})


class BurstAmbush:
    """Strikes just after an early answer, while a mark changes, and while the cluster recovers from power cuts."""

    def __init__(self, cluster: SimCluster) -> None:
        self.cluster = cluster
        self.spirit = cluster.spirit
        self.world = cluster.world
        self.random = cluster.world.random("burst ambush")
        # A seed has only some of the strikes, so that many have no power cut, and so must lose nothing.
        strikes = {name: weight for name, weight in BURST_STRIKES.items() if self.random.random() < 0.5}
        self.strikes = strikes or BURST_STRIKES

    def strike(self, node: SimNode, moment: str) -> None:
        """Perhaps schedule a fault. This runs in the middle of the node's work, and so must not end its process."""
        if self.spirit.rests or self.random.random() >= CHANCES[moment]:
            return
        self.world.counts[f"early:hit:{moment}"] += 1
        if moment == ANSWER:
            self.world.at(self.random.choice((0, 500, 3_000)), None, self.hit_burst)
        elif moment == MARK:
            node.doom = self.random.choice((self.killer(node), lambda: node.power_cut("", self.random.randrange(16))))
        else:
            delay_us = self.random.randrange(1_500_000 if moment == UNSURE else 3_000)
            self.world.at(delay_us, None, self.hit_member, node)

    def killer(self, node: SimNode) -> Callable[[], None]:
        def kill() -> None:
            node.kill(self.random.randrange(16))
            self.cluster.start_later(node)

        return kill

    def hit_member(self, node: SimNode) -> None:
        if not self.spirit.rests and node.is_running:
            self.spirit.inject(self.random.choice(MEMBER_STRIKES), node)

    def hit_burst(self) -> None:
        if not self.spirit.rests and self.spirit.running():
            (name,) = self.random.choices(list(self.strikes), list(self.strikes.values()))
            self.world.counts[f"early:strike:{name}"] += 1
            self.world.note("world", f"strikes a burst: {name}")
            nodes = self.spirit.running()
            self.random.shuffle(nodes)
            getattr(self, name)(nodes)

    def end(self, nodes: list[SimNode], how: str) -> None:
        for node in nodes:
            self.spirit._end(node, how, writing=self.random.random() < 0.5)

    def kill_all(self, nodes: list[SimNode]) -> None:
        self.end(nodes, "kill")

    def kill_some(self, nodes: list[SimNode]) -> None:
        self.end(nodes[: self.random.randint(1, len(nodes))], "kill")

    def cut_all(self, nodes: list[SimNode]) -> None:
        self.end(nodes, "power_cut")

    def cut_majority(self, nodes: list[SimNode]) -> None:
        self.cut_and_kill(nodes, majority(len(nodes)))

    def cut_minority(self, nodes: list[SimNode]) -> None:
        self.cut_and_kill(nodes, len(nodes) - majority(len(nodes)))

    def cut_and_kill(self, nodes: list[SimNode], cut_count: int) -> None:
        """Cut the power of some members, and kill the others, so that no process remembers the last entries."""
        self.end(nodes[:cut_count], "power_cut")
        self.end(nodes[cut_count:], "kill")

    def stop_all(self, nodes: list[SimNode]) -> None:
        """Stop all members cleanly and reboot them, which must lose nothing."""
        for node in nodes:
            self.world.at(0, node.life, self.reboot, node)

    def reboot(self, node: SimNode) -> None:
        node.shut_down()
        node.reboot()

    def fill_all(self, nodes: list[SimNode]) -> None:
        for node in nodes:
            node.disk.capacity_bytes = node.disk.used_bytes
            node.disk.faults = type(node.disk.faults)(enospc=self.random.choice((0.0, 0.5, 0.9)))
            self.spirit.later(100, 2_000, node.free_disk)

    def fill_one(self, nodes: list[SimNode]) -> None:
        self.fill_all(nodes[:1])

    def break_tails(self, nodes: list[SimNode]) -> None:
        """Kill all members. The next start of some meets a disk error."""
        self.end(nodes, "kill")
        for node in nodes[: self.random.randint(1, len(nodes))]:
            node.fails_at_recovery = self.random.choice(("eio_sync", "eio_read", "enospc"))

    def depose(self, nodes: list[SimNode]) -> None:
        self.spirit.inject(self.random.choice(("depose_leader", "pause_leader", "strand_leader")))

    def change_members(self, nodes: list[SimNode]) -> None:
        self.spirit.inject(self.random.choice(("grow", "shrink", "shrink")))

    def hand_over(self, nodes: list[SimNode]) -> None:
        self.spirit.inject(self.random.choice(("transfer", "shutdown")))

    def slow_disks(self, nodes: list[SimNode]) -> None:
        """Let many entries wait in the tails, and strike again."""
        for node in nodes[: self.random.randint(1, len(nodes))]:
            node.write_ms = self.random.choice((150, 400, 900))
            self.spirit.later(500, 3_000, setattr, node, "write_ms", 0)
        self.spirit.later(100, 900, self.hit_burst)

    def downgrade(self, nodes: list[SimNode]) -> None:
        """Stop a member, and start it with 0.20.0 for a while if that release would open its folder."""
        node = nodes[0]
        self.world.at(0, node.life, self.restart_as_old, node, self.random.random() < 0.7)
        self.spirit.later(2_000, 6_000, node.upgrade)
        self.spirit.later(0, 3_000, self.hit_burst)

    def restart_as_old(self, node: SimNode, is_clean: bool) -> None:
        journal = node.runtime.parts.journal
        has_new_entries = node.machine.forgotten_index > 0
        if is_clean:
            node.shut_down()
        else:
            node.kill()
        with node.disk.untroubled():
            identity = read_identity(node.disk)
        assert identity is not None
        node.is_old = not identity.may_be_marked and not has_new_entries and journal.entry_version < FORGET_SINCE
        self.cluster.start_later(node)
