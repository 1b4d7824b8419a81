"""Mutations of the leader's draft, of the reads that depend on it, and of the operation ``forget``. See `runtime.py`."""

from typing import Any

from django_keyspace.node.raft import Way
from django_keyspace.store.records.record import FLAGS_AT, Flag
from tests.mutate.changes import always
from tests.mutate.runtime import NamedTest, RuntimeMutation

DRAFT = "store.stores.draft"
READS = "node.replication.reads.NodeReads"
LIGHT = "node.replication.light_entries.LightEntries"


def of_draft(name: str) -> NamedTest:
    return NamedTest("../store/stores/test_draft.py", f"test_{name}")


def of_leader(name: str) -> NamedTest:
    return NamedTest("replication/test_light_entries.py", f"test_{name}")


def of_forget(name: str) -> NamedTest:
    return NamedTest("../store/writes/test_forget.py", f"test_{name}")


def without_the_flag_of_locks(kinds: Any) -> Any:
    return kinds & ~int(Flag.LEASE)


def keep_the_failed_context(original: Any) -> Any:
    def add(draft: Any, *arguments: Any) -> Any:
        context = draft._context
        entry = original(draft, *arguments)
        if entry is None and context is not None:
            context.revision -= 1
            draft._context = context
        return entry

    return add


def commit_instead_of_waiting(original: Any) -> Any:
    return lambda *arguments: Way.COMMIT if (way := original(*arguments)) is Way.WAIT else way


def show_the_unanswered(original: Any) -> Any:
    def read(draft: Any, *arguments: Any) -> Any:
        draft._answered_rows = dict(draft._rows)
        return original(draft, *arguments)

    return read


def read_the_store(original: Any) -> Any:
    return lambda draft, do, txn, environment: (do(txn, environment), draft.answered_index)


def prefer_the_draft(original: Any) -> Any:
    def read(draft: Any, *arguments: Any) -> Any:
        draft.answered_index += 1_000
        return original(draft, *arguments)

    return read


def show_only_the_held(original: Any) -> Any:
    def remove_first(draft: Any) -> Any:
        held_rows = dict(draft._answered_rows)
        entry = original(draft)
        if draft._removed_entries:  # the rows were not collected
            draft._answered_rows = held_rows
        return entry

    return remove_first


def pass_the_view_on(original: Any) -> Any:
    return lambda reads, _, ready, view: ready(view)


def add_only_a_draft_that_is_ahead(original: Any) -> Any:
    return lambda reads, draft, ready, view: original(reads, draft, ready, view) if draft.is_ahead else ready(view)


def without_the_log_time(original: Any) -> Any:
    def answer_next(draft: Any, index_max: int) -> Any:
        entry = original(draft, index_max)
        draft.answered_ms = 0
        return entry

    return answer_next


def forget_locks_too(original: Any) -> Any:
    return lambda record: bool(record[FLAGS_AT] & Flag.EVICTABLE)


def spare_placeholders(original: Any) -> Any:
    return lambda record: original(record) and not record[FLAGS_AT] & Flag.LEASE


TABLE = [
    RuntimeMutation(
        "every-alias-asks",
        "A durable alias asks for early answers too.",
        "backend.config.options.Config.wants_early_answers",
        always(True),
        NamedTest("../client/test_cluster_calls.py", "test_which_aliases_ask_for_early_answers"),
    ),
    RuntimeMutation(
        "draft-locks",
        "A light entry may use locks (rule 65).",
        f"{DRAFT}._KINDS",
        without_the_flag_of_locks,
        of_draft("rule_65_an_ordinary_entry_leaves_no_trace"),
    ),
    RuntimeMutation(
        "keep-a-failed-trial",
        "The sessions of a failed trial stay cached (rule 65).",
        f"{DRAFT}.Draft.add",
        keep_the_failed_context,
        of_draft("rule_65_an_ordinary_entry_leaves_no_trace"),
    ),
    RuntimeMutation(
        "never-wait-for-the-draft",
        "A write behind an ordinary entry becomes ordinary, so that busy writers never get back to early answers (rule 66).",
        f"{LIGHT}.offer",
        commit_instead_of_waiting,
        of_leader("rule_66_a_write_waits_until_the_ordinary_entry_before_it_is_applied"),
    ),
    RuntimeMutation(
        "read-below-the-draft",
        "A safe read by key sees only the store (rule 67).",
        f"{DRAFT}.Draft.read",
        read_the_store,
        of_leader("rule_67_a_lease_is_never_granted_on_a_replaced_value"),
    ),
    RuntimeMutation(
        "read-the-whole-draft",
        "A safe read sees entries that may still be lost (rule 67).",
        f"{DRAFT}.Draft.read",
        show_the_unanswered,
        of_leader("rule_67_a_read_by_key_sees_the_answered_writes_only"),
    ),
    RuntimeMutation(
        "draft-above-a-newer-store",
        "Drafted rows hide those that the applier's thread has written since (rule 67).",
        f"{DRAFT}.Draft.read",
        prefer_the_draft,
        of_draft("rule_67_a_store_that_has_passed_the_draft_wins"),
    ),
    RuntimeMutation(
        "held-row-above-an-applied-one",
        "An answered entry's row hides that of a later entry, which was applied before all voters held it (rule 67).",
        f"{DRAFT}.Draft.remove_first",
        show_only_the_held,
        of_draft("rule_67_an_answered_entry_never_hides_a_later_applied_one"),
    ),
    RuntimeMutation(
        "view-without-an-empty-draft",
        "A read that runs late misses the writes that were answered meanwhile (rule 67).",
        f"{READS}._add_draft",
        add_only_a_draft_that_is_ahead,
        of_leader("rule_67_a_read_that_runs_late_sees_the_writes_that_were_answered_meanwhile"),
    ),
    RuntimeMutation(
        "list-before-the-flush",
        "A listing or a script does not wait for the answered entries (rule 67).",
        f"{READS}._await_entry",
        pass_the_view_on,
        of_leader("rule_67_other_reads_wait_until_the_answered_writes_are_applied"),
    ),
    RuntimeMutation(
        "index-below-the-draft",
        "A read of another database reports a lower index than an earlier write (rule 67).",
        f"{READS}._raise_index",
        pass_the_view_on,
        of_leader("rule_67_a_read_of_another_database_does_not_wait"),
    ),
    RuntimeMutation(
        "time-below-the-draft",
        "A read shows a record that an answered write has found expired (rule 67).",
        f"{DRAFT}.Draft.answer_next",
        without_the_log_time,
        of_leader("rule_67_a_record_that_a_write_has_found_expired_stays_so"),
    ),
    RuntimeMutation(
        "read-an-abandoned-draft",
        "A former leader shows its draft above another leader's entries (rule 67).",
        f"{DRAFT}.Draft.abandon",
        always(None),
        of_leader("a_deposed_leader_drops_its_draft"),
    ),
    RuntimeMutation(
        "trust-the-draft",
        "The applied results are not compared with the drafted ones (rule 69).",
        f"{DRAFT}.DraftedEntry.has_results",
        always(True),
        of_leader("rule_69_another_result_stops_the_leader"),
    ),
    RuntimeMutation(
        "forget-locks",
        "FORGET deletes locks too (rule 80).",
        "store.writes.apply._is_forgotten",
        forget_locks_too,
        of_forget("only_the_cache_is_deleted"),
    ),
    RuntimeMutation(
        "remember-placeholders",
        "FORGET leaves placeholders, with their old values (rule 80).",
        "store.writes.apply._is_forgotten",
        spare_placeholders,
        of_forget("only_the_cache_is_deleted"),
    ),
    RuntimeMutation(
        "leave-sessions-open",
        "After FORGET, a delayed copy of a lost write is applied (rule 80).",
        "store.tables.deduplication.close_all",
        always(None),
        of_leader("rule_80_a_power_cut_empties_the_cache_and_stops_a_delayed_write"),
    ),
]
