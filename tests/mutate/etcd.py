"""Mutations of `node/etcd/`, each with the check that must notice it."""

from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

from django_keyspace.node.etcd.history import Diverged
from django_keyspace.node.etcd.interfaces import Compare, EtcdError
from tests.mutate.changes import always
from tests.mutate.runtime import NamedTest, RuntimeMutation, Search


def without_the_last_entry(original: Any) -> Any:
    """Writes to the log do not depend on `head`."""

    def send(appender: Any, request: Any) -> None:
        etcd, head = appender._etcd, appender._keys.head

        def transact(compares: Sequence[Compare], *rest: Any) -> None:
            etcd.transact([compare for compare in compares if compare.key != head], *rest)

        appender._etcd = SimpleNamespace(transact=transact)
        try:
            original(appender, request)
        finally:
            appender._etcd = etcd

    return send


def do_not_wait(original: Any) -> Any:
    """A safe read is answered from what the store has."""

    def answered(reads: Any, number: int, answer: Any) -> None:
        original(
            reads, number, answer if isinstance(answer, EtcdError) else answer._replace(found=[[], answer.found[1]])
        )

    return answered


def keep_nothing(original: Any) -> Any:
    return lambda pruner: 2**62


def index_only(original: Any) -> Any:
    """A history counts as verified if the log is long enough."""

    def verify(history: Any, last: Any, log_ms: int) -> Any:
        try:
            yield from original(history, last, log_ms)
        except Diverged as error:
            if "another entry" not in str(error):
                raise

    return verify


TABLE = [
    RuntimeMutation(
        "trust-the-index",
        "accepts a restored log that is as long as its own",
        "node.etcd.history.History._verify",
        index_only,
        NamedTest("etcd/test_history.py", "test_node_stops_on_a_diverged_history_of_equal_length"),
    ),
    RuntimeMutation(
        "add-after-any-entry",
        "writes an entry whatever the last one is",
        "node.etcd.appending.Appender._send",
        without_the_last_entry,
        NamedTest("etcd/test_driver.py", "test_a_late_copy_of_an_earlier_request_changes_nothing"),
    ),
    RuntimeMutation(
        "read-what-is-here",
        "answers safe reads before it has applied the last entry",
        "node.etcd.reads.EtcdReads._on_confirmation",
        do_not_wait,
        Search("slow appliers", log="etcd"),
    ),
    RuntimeMutation(
        "forget-without-snapshots",
        "shortens the log although no other node has a snapshot",
        "node.etcd.pruning.Pruner._covered_index",
        keep_nothing,
        Search("crash", log="etcd"),
    ),
    RuntimeMutation(
        "lose-lease-while-busy",
        "does not renew its lease while its loop is busy",
        "node.etcd.leadership.Leadership.renew_from_standby",
        always(None),
        NamedTest("etcd/test_driver.py", "test_rule_54_a_busy_leader_keeps_its_lease_for_a_bounded_time"),
    ),
    RuntimeMutation(
        "campaign-before-applying",
        "becomes the leader with a long backlog",
        "node.etcd.driver.EtcdDriver.has_backlog",
        always(False),
        Search("slow appliers", log="etcd"),
    ),
    RuntimeMutation(
        "announce-no-backlog",
        "does not tell the leader that it is behind",
        "node.etcd.standing.StandingReporter.observe",
        always(None),
        NamedTest("etcd/test_standing.py", "test_rule_64_one_current_node_is_enough"),
    ),
]
