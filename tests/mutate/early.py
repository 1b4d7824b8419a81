"""Mutations of early answers: marks, tails, offers and FORGET. See `runtime.py`."""

from typing import Any

from django_keyspace.node.journal import tail
from django_keyspace.node.raft import NOOP, Entry, Role, replication
from django_keyspace.node.raft.quorum import reached_by_majority
from django_keyspace.node.state import mark
from django_keyspace.node.state.entries import is_forget
from tests.mutate.changes import always
from tests.mutate.runtime import NamedTest, RuntimeMutation, Search

BURSTS = Search("bursts")


def holding(name: str) -> NamedTest:
    return NamedTest("replication/test_holding.py", name)


def offer_behind_anything(original: Any) -> Any:
    def way(state: Any) -> Any:
        ordinary_index, state.ordinary_index = state.ordinary_index, state.term_start_index
        try:
            return original(state)
        finally:
            state.ordinary_index = ordinary_index

    return way


def without_a_limit(original: Any) -> Any:
    def way(state: Any) -> Any:
        commit, state.log.commit = state.log.commit, state.log.last_index
        try:
            return original(state)
        finally:
            state.log.commit = commit

    return way


def without_the_mark(original: Any) -> Any:
    def create(own: Any, seed: int) -> Any:
        created = original(own, seed)
        own._disk.remove(mark.MARK_FILE)
        own._disk.sync_folder()
        return created

    return create


def hold_in_any_term(original: Any) -> Any:
    def on_offer(state: Any, *offer: Any) -> Any:
        stable, state.log.stable = state.log.stable, state.log.last_index
        try:
            return original(state, *offer)
        finally:
            state.log.stable = stable

    return on_offer


def only_followers_hold(original: Any) -> Any:
    return lambda own, entry: own._driver.raft.role is Role.LEADER or original(own, entry)


def only_the_last_entry(original: Any) -> Any:
    return lambda own, entries, synced_index: original(own, entries[-1:], synced_index)


def reuse_at_once(original: Any) -> Any:
    return lambda own, entries, synced_index: original(own, entries, entries[-1].index)


def count_a_majority(original: Any) -> Any:
    def on_held(state: Any, *report: Any) -> int:
        original(state, *report)
        state.held_index = max(state.held_index, reached_by_majority(state.held_by.values()))
        return int(state.held_index)

    return on_held


def count_the_newest_voters(original: Any) -> Any:
    def on_held(state: Any, *report: Any) -> int:
        state.held_by = {voter: index for voter, index in state.held_by.items() if voter in state.membership.voters}
        return int(original(state, *report))

    return on_held


def take_back_any_term(original: Any) -> Any:
    def entries_after(content: bytes, seed: int, last_index: int, last_term: int) -> list[Entry]:
        terms = {entry.term for entry in tail._entries_in(content, seed)}
        return max((original(content, seed, last_index, term) for term in terms), key=len, default=[])

    return entries_after


def adopt_the_mark(original: Any) -> Any:
    def recover(own: Any) -> None:
        original(own)
        if not own.is_sure:
            own.create(1)

    return recover


def remove_any_mark(original: Any) -> Any:
    def close(own: Any) -> None:
        own.recover()
        own.remove()
        original(own)

    return close


def keep_a_failed_tail(original: Any) -> Any:
    def read_tail(own: Any) -> bytes:
        own._disk.open(mark.TAIL_FILE).sync()
        return bytes(original(own))

    return read_tail


def believe_any_reply(original: Any) -> Any:
    return lambda own, term, nonce, last_index: original(own, term, own._nonce, last_index)


def sure_when_elected(original: Any) -> Any:
    def begin_term(state: Any, *, forgets: bool) -> None:
        state.sure_from = None
        original(state, forgets=forgets)

    return begin_term


def need_only_sure_votes(original: Any) -> Any:
    return lambda state: all(voter in state.sure_votes for voter, granted in state.votes.items() if granted)


def forget_second(original: Any) -> Any:
    def begin_term(state: Any, *, forgets: bool) -> None:
        if forgets:
            replication.append_own(state, NOOP, b"")
        original(state, forgets=forgets)

    return begin_term


def pad_only_after_own_forget(original: Any) -> Any:
    def note_forget(state: Any, index: int) -> None:
        if index >= state.log.first_index:
            (entry,) = state.log.entries(index, 0, 1)
            if is_forget(entry) and entry.term == state.term:
                original(state, index)

    return note_forget


TABLE = [
    RuntimeMutation(
        "offer-behind-an-ordinary-entry",
        "offers an entry while an ordinary one is unapplied",
        "node.raft.offers.way",
        offer_behind_anything,
        holding("test_rule_66_nothing_is_offered_behind_an_unapplied_ordinary_entry"),
    ),
    RuntimeMutation(
        "hold-without-a-mark",
        "holds entries without a mark",
        "node.state.mark.Mark.create",
        without_the_mark,
        BURSTS,
    ),
    RuntimeMutation(
        "unmark-too-early",
        "removes its mark before the journal has the tail",
        "node.raft.core.Raft.has_synced",
        always(True),
        holding("test_rule_68_the_mark_stays_until_the_journal_has_the_tail"),
    ),
    RuntimeMutation(
        "hide-the-mark-from-0.20.0",
        "leaves node.json in the format that the previous release opens",
        "node.state.mark.set_may_be_marked",
        always(None),
        holding("test_the_previous_release_may_open_a_folder_only_after_a_clean_stop"),
    ),
    RuntimeMutation(
        "offer-beside-old-members",
        "offers entries while a member could not apply FORGET",
        "node.replication.holding.Holding.is_known_to",
        always(True),
        holding("test_rule_70_a_learner_of_an_older_release_stops_all_offers"),
    ),
    RuntimeMutation(
        "always-ready",
        "gets ready whatever its flags, boot id and disk",
        "node.replication.holding.Holding.refusal",
        always(None),
        holding("test_rule_70_one_voter_that_is_not_ready_stops_all_offers"),
    ),
    RuntimeMutation(
        "hold-in-any-term",
        "holds an entry although its synced log ends in an earlier term",
        "node.raft.offers.on_offer",
        hold_in_any_term,
        holding("test_rule_71_a_voter_holds_nothing_before_it_has_synced_an_entry_of_the_term"),
    ),
    RuntimeMutation(
        "no-tail",
        "holds entries only in memory",
        "node.journal.tail.Tail.append",
        always(True),
        BURSTS,
    ),
    RuntimeMutation(
        "leader-without-a-tail",
        "writes no tail while it leads",
        "node.replication.holding.Holding.hold",
        only_followers_hold,
        holding("test_rule_77_killing_all_members_loses_nothing"),
    ),
    RuntimeMutation(
        "tail-with-gaps",
        "writes only the offered entry to the tail",
        "node.journal.tail.Tail.append",
        only_the_last_entry,
        holding("test_rule_71_the_tail_gets_the_earlier_entries_that_the_journal_lacks"),
    ),
    RuntimeMutation(
        "overwrite-the-tail",
        "reuses a half of the tail that the journal lacks",
        "node.journal.tail.Tail.append",
        reuse_at_once,
        holding("test_rule_72_a_full_tail_is_not_overwritten"),
    ),
    RuntimeMutation(
        "held-by-a-majority",
        "answers an entry that only a majority holds",
        "node.raft.offers.on_held",
        count_a_majority,
        holding("test_rule_73_an_entry_that_one_voter_lacks_is_flushed_and_not_answered"),
    ),
    RuntimeMutation(
        "held-by-the-newest-voters",
        "counts the holders of an entry by a later membership",
        "node.raft.offers.on_held",
        count_the_newest_voters,
        holding("test_rule_73_a_removed_voter_still_has_to_hold_the_entries_before_its_removal"),
    ),
    RuntimeMutation(
        "never-flush",
        "leaves light entries unsynced",
        "node.raft.replication.flush",
        always(None),
        holding("test_rule_74_the_entries_of_a_tick_share_one_sync"),
    ),
    RuntimeMutation(
        "offer-without-a-limit",
        "has more light entries uncommitted than the padding covers",
        "node.raft.offers.way",
        without_a_limit,
        holding("test_rule_75_the_uncommitted_light_entries_are_limited"),
    ),
    RuntimeMutation(
        "wait-for-a-distant-voter",
        "goes on offering although commits are faster",
        "node.replication.offer_pace.OfferPace.is_paused",
        always(False),
        holding("test_rule_76_a_distant_voter_pauses_the_offers"),
    ),
    RuntimeMutation(
        "take-back-any-term",
        "continues its log with entries that a later leader has replaced",
        "node.state.mark.entries_after",
        take_back_any_term,
        holding("test_rule_77_a_tail_of_an_earlier_term_is_not_taken_back"),
    ),
    RuntimeMutation(
        "adopt-the-mark",
        "writes its own boot id into the mark of another boot",
        "node.state.mark.Mark.recover",
        adopt_the_mark,
        holding("test_rule_78_an_unsure_member_stays_so_through_restarts"),
    ),
    RuntimeMutation(
        "stop-without-a-mark",
        "removes any mark at a clean stop",
        "node.state.mark.Mark.close",
        remove_any_mark,
        holding("test_rule_78_an_unsure_member_stays_so_through_restarts"),
    ),
    RuntimeMutation(
        "trust-a-failed-tail",
        "keeps a tail that has failed to sync",
        "node.state.mark.Mark._read_tail",
        keep_a_failed_tail,
        holding("test_rule_78_a_member_that_cannot_take_its_tail_back_is_unsure"),
    ),
    RuntimeMutation(
        "sure-by-an-old-reply",
        "becomes sure at an index that the leader has named to an earlier start",
        "node.replication.holding.Holding.on_end",
        believe_any_reply,
        holding("test_rule_78_a_reply_to_an_earlier_start_makes_no_member_sure"),
    ),
    RuntimeMutation(
        "sure-when-elected",
        "is sure as soon as it leads",
        "node.raft.forgetting.begin_term",
        sure_when_elected,
        holding("test_rule_79_a_forget_that_no_disk_has_is_repeated"),
    ),
    RuntimeMutation(
        "never-forget",
        "keeps the cache although no vote is sure",
        "node.raft.forgetting.has_sure_vote",
        always(True),
        BURSTS,
    ),
    RuntimeMutation(
        "forget-too-readily",
        "empties the cache unless all votes are sure",
        "node.raft.forgetting.has_sure_vote",
        need_only_sure_votes,
        BURSTS,
    ),
    RuntimeMutation(
        "forget-second",
        "begins its term with a no-op, and then logs FORGET",
        "node.raft.forgetting.begin_term",
        forget_second,
        holding("test_rule_79_a_rebooted_majority_empties_the_cache"),
    ),
    RuntimeMutation(
        "pad-only-after-own-forget",
        "does not pad the log after the FORGET of an earlier leader",
        "node.raft.forgetting.note_forget",
        pad_only_after_own_forget,
        holding("test_rule_81_any_leader_pads_the_log_before_it_logs_a_write"),
    ),
]
