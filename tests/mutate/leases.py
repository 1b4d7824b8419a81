"""Mutations of the rules in ``docs/internals/read-leases.md``, each with the check that must notice it."""

from typing import Any

from django_keyspace.operations.leases import WAIT_MS
from tests.mutate.changes import always
from tests.mutate.runtime import NamedTest, RuntimeMutation, Search

GRANTOR = "node.leases.grantor.Grantor"
COPIES = "client.copies.Copies"


def of_grantor(name: str) -> NamedTest:
    return NamedTest("leases/test_grantor.py", f"test_rule_{name}")


def of_leaders(name: str) -> NamedTest:
    return NamedTest("leases/test_leaders.py", f"test_rule_{name}")


def of_etcd(name: str) -> NamedTest:
    return NamedTest("etcd/test_read_leases.py", f"test_rule_{name}")


def of_client(name: str) -> NamedTest:
    return NamedTest("../client/test_copies.py", f"test_rule_{name}")


def list_nothing(original: Any) -> Any:
    return lambda marks, epoch, position: None if original(marks, epoch, position) is None else ()


def revoke_without_waiting(original: Any) -> Any:
    def revoke(grantor: Any, calls: Any, writer: int) -> int:
        original(grantor, calls, writer)
        return 0

    return revoke


def forget_after_the_first_writer(original: Any) -> Any:
    def last_lease_end_ms(marks: Any, *arguments: Any) -> int:
        end_ms = original(marks, *arguments)
        marks.leased_until_ms.clear()
        return end_ms

    return last_lease_end_ms


def forget_unused_marks(original: Any) -> Any:
    def age(grantor: Any, now_ms: int) -> None:
        for marks in grantor._by_database.values():
            marks.by_key = {key: mark for key, mark in marks.by_key.items() if mark.is_used}
        original(grantor, now_ms)

    return age


def inherit_no_leases(original: Any) -> Any:
    def begin_epoch(grantor: Any) -> None:
        original(grantor)
        grantor._all_writes_wait_until_ms = 0

    return begin_epoch


def keep_the_epoch(original: Any) -> Any:
    def begin_epoch(grantor: Any) -> None:
        by_database = grantor._by_database
        original(grantor)
        grantor._by_database = by_database

    return begin_epoch


def ignore_unknown_writes(original: Any) -> Any:
    return lambda driver: driver.successors_wait_for_leases and not driver.is_handing_over


def ignore_handovers(original: Any) -> Any:
    return lambda driver: original(driver) or driver.is_handing_over


def count_from_the_reply(original: Any) -> Any:
    def apply(copies: Any, asked: Any, *arguments: Any) -> None:
        original(copies, (asked[0], copies._boot_ns(), copies._wall_ns()), *arguments)

    return apply


def ignore_the_wall_clock(original: Any) -> Any:
    def ask(copies: Any, **options: Any) -> Any:
        question, (epoch, boot_ns, _) = original(copies, **options)
        return question, (epoch, boot_ns, 2**63)

    return ask


def apply_overtaken_grants(original: Any) -> Any:
    def apply(copies: Any, asked: Any, grant: Any, *arguments: Any) -> None:
        epoch = asked[0]
        position = epoch.position
        original(copies, asked, (grant[0], max(grant[1], position), *grant[2:]), *arguments)

    return apply


def read_key_by_key(original: Any) -> Any:
    def get_many(copies: Any, keys: Any) -> Any:
        records = [copies.get(key) for key in keys]
        return None if None in records else records

    return get_many


def ignore_the_horizon(original: Any) -> Any:
    def apply(copies: Any, asked: Any, grant: Any, *arguments: Any) -> None:
        original(copies, asked, (*grant[:3], grant[3] - WAIT_MS, grant[4]), *arguments)

    return apply


def keep_the_records_type(original: Any) -> Any:
    return lambda copies, key, record: (record, original(copies, key, record)[1])


TABLE = [
    RuntimeMutation(
        "lease-any-record",
        "marks locks and durable records too (rule 1)",
        "node.leases.grantor._is_cached_value",
        always(True),
        of_grantor("1_only_cached_values_are_marked"),
    ),
    RuntimeMutation(
        "lease-rewritten-keys",
        "marks a busy counter again and again (rule 1)",
        "node.leases.popularity.Popularity.count_write",
        always(None),
        of_grantor("1_a_busy_counter_waits_once"),
    ),
    RuntimeMutation(
        "mark-under-writes",
        "hands out a mark that an earlier write will not revoke (rule 2)",
        f"{GRANTOR}._has_finished",
        always(True),
        of_grantor("2_a_mark_is_not_handed_out_before_earlier_writes_have_finished"),
    ),
    RuntimeMutation(
        "list-no-revocations",
        "renews a lease without naming the revoked keys (rule 3)",
        "node.leases.marks.Marks.revoked_since",
        list_nothing,
        Search("read leases"),
    ),
    RuntimeMutation(
        "write-under-leases",
        "logs a write before the leases on its keys have ended (rule 4)",
        f"{GRANTOR}.revoke",
        revoke_without_waiting,
        Search("read leases"),
    ),
    RuntimeMutation(
        "write-under-leases-in-etcd",
        "does so with a log in etcd (rule 4)",
        f"{GRANTOR}.revoke",
        revoke_without_waiting,
        Search("read leases", log="etcd"),
    ),
    RuntimeMutation(
        "second-writer-passes",
        "lets a write pass whose key another write has revoked (rule 5)",
        "node.leases.grantor._last_lease_end_ms",
        forget_after_the_first_writer,
        of_grantor("5_a_second_writer_waits_too"),
    ),
    RuntimeMutation(
        "overtake-waiting-writes",
        "lets a connection's later write pass one that waits (rule 6)",
        "node.log.waiting_writes.WaitingWrites._writes_ahead",
        always(()),
        of_grantor("6_a_waiting_write_keeps_its_place_on_its_connection_and_keys"),
    ),
    RuntimeMutation(
        "evict-marked-records",
        "evicts records that clients have copied (rule 7)",
        f"{GRANTOR}.may_be_copied",
        always(False),
        of_leaders("7_a_full_store_keeps_marked_records"),
    ),
    RuntimeMutation(
        "forget-unused-marks",
        "drops an idle mark without revoking it (rule 8)",
        f"{GRANTOR}._age",
        forget_unused_marks,
        of_grantor("8_an_unused_mark_is_revoked_and_not_just_forgotten"),
    ),
    RuntimeMutation(
        "grant-during-jobs",
        "makes a job wait once for each key (rule 9)",
        "node.leases.jobs.Jobs.count_revocation",
        always(None),
        of_grantor("9_a_job_waits_only_at_its_start"),
    ),
    RuntimeMutation(
        "inherit-no-leases",
        "writes at once on becoming the leader (rule 10)",
        f"{GRANTOR}.begin_epoch",
        inherit_no_leases,
        of_leaders("10_a_new_leader_waits_for_the_leases_of_the_old_one"),
    ),
    RuntimeMutation(
        "keep-the-epoch",
        "goes on with its marks after another node has led (rule 10)",
        f"{GRANTOR}.begin_epoch",
        keep_the_epoch,
        of_leaders("10_a_leader_that_returns_has_a_new_epoch"),
    ),
    RuntimeMutation(
        "followers-grant",
        "grants leases as a follower (rule 11)",
        "node.log.log_driver.LogDriver.may_grant",
        always(True),
        of_leaders("11_followers_grant_nothing"),
    ),
    RuntimeMutation(
        "grant-during-handover",
        "grants leases while it hands over (rule 12)",
        "node.log.log_driver.LogDriver.may_grant",
        ignore_handovers,
        of_leaders("12_nothing_is_granted_during_a_handover"),
    ),
    RuntimeMutation(
        "grant-under-failed-writes",
        "grants leases while a failed write may still be applied (rule 13)",
        "node.log.log_driver.LogDriver.may_grant",
        ignore_unknown_writes,
        of_leaders("13_nothing_is_granted_while_a_failed_write_may_still_be_applied"),
    ),
    RuntimeMutation(
        "deposed-leader-grants",
        "takes any safe read for proof that it leads (rule 14)",
        "node.etcd.reads.EtcdReads.confirms_leader",
        always(True),
        of_etcd("14_the_read_of_a_deposed_leader_confirms_no_lease"),
    ),
    RuntimeMutation(
        "lease-from-the-reply",
        "counts a lease from the arrival of its grant (rule 15)",
        f"{COPIES}.apply",
        count_from_the_reply,
        of_client("15_a_lease_counts_from_before_its_call"),
    ),
    RuntimeMutation(
        "lease-by-one-clock",
        "goes on reading after its host was frozen (rule 15)",
        f"{COPIES}.ask",
        ignore_the_wall_clock,
        of_client("15_either_clock_ends_a_lease"),
    ),
    RuntimeMutation(
        "apply-overtaken-grants",
        "keeps a record that a later grant has revoked (rule 16)",
        f"{COPIES}.apply",
        apply_overtaken_grants,
        of_client("16_an_overtaken_reply_is_ignored"),
    ),
    RuntimeMutation(
        "copies-key-by-key",
        "reads the keys of a get_many under different leases (rule 17)",
        f"{COPIES}.get_many",
        read_key_by_key,
        of_client("17_a_read_that_outlasts_its_lease_never_mixes_two_states"),
    ),
    RuntimeMutation(
        "copies-outlive-deadlines",
        "uses a copy that may expire during the lease (rule 18)",
        f"{COPIES}.apply",
        ignore_the_horizon,
        of_client("18_a_copy_is_not_used_if_it_could_expire_during_the_lease"),
    ),
    RuntimeMutation(
        "copies-skip-tags",
        "keeps a copy as if its tags were checked (rule 19)",
        f"{COPIES}._copy_of",
        keep_the_records_type,
        of_client("19_a_copy_does_not_claim_that_its_tags_were_checked"),
    ),
    RuntimeMutation(
        "report-no-uses",
        "does not tell the node what it reads from memory (rule 20)",
        f"{COPIES}._take_uses",
        always(None),
        of_client("20_reads_from_memory_are_reported_now_and_then"),
    ),
]
