"""Collects the load of a folder or of nodes: largest prefixes, most used keys and slow calls."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from time import sleep
from typing import Any, Final

from django.core.management.base import CommandError

from django_keyspace.operations import MODELS_BASE
from django_keyspace.store import Store
from django_keyspace.store.clock import steady_s
from django_keyspace.store.records.tag_records import RESERVED_PREFIX
from django_keyspace.store.stats.call_counts import COUNTED, between, report, watch_folder
from django_keyspace.store.stats.size_by_prefix import survey
from django_keyspace.store.stats.slow_calls import read_folder
from django_keyspace.tools.cluster.node_reports import ask_reports
from django_keyspace.tools.output.tables import counted, duration, plain, size
from django_keyspace.tools.targets import Target

SHORT_IDLE_S: Final = 3_600
"""Evicting records that were idle for less than this triggers a hint."""
NOTICED_MS: Final = 2_200
"""After this time, the processes that use a folder have noticed that they are watched."""
_PAUSE_S: Final = 0.001
_SURVEY_MOST_S: Final = 300


def leader_of(target: Target) -> str | None:
    """Return the name of a cluster's leader, which reports the store's statistics. Returns None for any other store."""
    if target.nodes is None:
        return None
    members = target.engine.execute("members")
    return members["leader"] if members["cluster"] else None


def hit_period(member: str | None) -> str:
    """Return which reads a hit ratio covers. Each member of a cluster counts only those that it has answered."""
    return (
        "since the store was created"
        if member is None
        else f"on node {plain(member)} alone, since it joined the cluster"
    )


def cache_sentences(status: Mapping[str, Any], member: str | None = None) -> list[str]:
    """Return sentences about the hit ratio and the evictions of a store, or of a cluster's member; empty if nothing is known."""
    ratio, evicted, idle_s = (status.get(name) for name in ("hit_ratio", "evicted", "evicted_idle_s"))
    sentences = [] if ratio is None else [f"{ratio:.1%} of reads found a record {hit_period(member)}."]
    if evicted:
        idle_time = f" after {duration(idle_s * 1000)} idle" if idle_s else ""
        sentences.append(f"{counted(evicted, 'record')} evicted{idle_time}.")
        if idle_s and idle_s < SHORT_IDLE_S:
            sentences.append("Raise max_bytes to keep idle records longer.")
    return sentences


@dataclass(slots=True)
class Top:
    """The figures that ``keyspace_top`` shows.

    Attributes:
        figures: the store's statistics.
        groups: by database and prefix: keys, bytes, the largest record, reads, writes and misses a second; most bytes first.
        keys: the keys with most calls, with reads, writes and misses a second.
        silent: sentences about the nodes that did not report, or not in full.
        member: in a cluster, the member that has reported ``figures``.
    """

    figures: dict[str, Any]
    groups: list[dict[str, Any]] = field(default_factory=list)
    keys: list[dict[str, Any]] = field(default_factory=list)
    silent: list[str] = field(default_factory=list)
    member: str | None = None

    @property
    def summary(self) -> str:
        """One line about the store as a whole."""
        figures = self.figures
        limit = f" of {size(figures['max_bytes'])}" if figures.get("max_bytes") else ""
        parts = [f"{counted(figures['records'], 'record')}, {size(figures['used_bytes'])}{limit} used"]
        return " ".join([f"{'; '.join(parts)}.", *cache_sentences(figures, self.member)])

    @property
    def missing(self) -> list[dict[str, Any]]:
        """The groups that had misses, each with its ``hit_ratio``; most misses first."""
        groups_with_misses = [group for group in self.groups if group["misses_per_s"] and group["reads_per_s"]]
        groups_with_misses.sort(key=lambda group: -group["misses_per_s"])
        rated_groups = []
        for group in groups_with_misses:
            miss_ratio = group["misses_per_s"] / group["reads_per_s"]
            rated_groups.append(group | {"hit_ratio": max(1 - miss_ratio, 0)})
        return rated_groups

    @property
    def largest(self) -> list[dict[str, Any]]:
        """The groups that have records; most bytes first."""
        return [group for group in self.groups if group["keys"]]

    def as_json(self) -> dict[str, Any]:
        """Return the result for ``--json``."""
        return {"store": self.figures, "prefixes": self.groups, "keys": self.keys}


def window_of(seconds: float) -> int:
    """Return the value of ``--seconds`` in milliseconds. Raises :class:`CommandError` if it is out of range."""
    if not 0 < seconds <= 60:
        raise CommandError(f"--seconds must be greater than 0 and at most 60, not {seconds}.")
    return max(round(seconds * 1000), 1)


def slow_calls(target: Target) -> tuple[list[dict[str, Any]], list[str]]:
    """Return a target's slow calls, latest first, and sentences about the nodes that did not report.

    Raises:
        KeyspaceError: no node reports.
    """
    if target.nodes is None:
        calls = read_folder(target.name)
        return [
            _format_slow_call(call, [key.encode(errors="surrogateescape") for key in call["keys"]], "-")
            for call in calls
        ], []
    reports, problems = ask_reports(target.nodes, "slow_calls")
    calls = [_format_slow_call(call, call["keys"], node) for node, report in reports.items() for call in report]
    return sorted(calls, key=lambda call: -float(call["at_s"])), problems


def _format_slow_call(call: dict[str, Any], keys: list[bytes], node: str) -> dict[str, Any]:
    """Return a slow call with its node, and without the reserved keys."""
    visible_keys = [_key_text(key) for key in keys if not key.startswith(RESERVED_PREFIX)]
    return call | {
        "node": node,
        "keys": visible_keys,
        "keys_in_all": call["keys_in_all"] - len(keys) + len(visible_keys),
    }


def measure_top(target: Target, window_ms: int) -> Top:
    """Measure the size of each key prefix in a store, and count its calls for a while.

    Arguments:
        window_ms: how long to count. For a folder, 0 skips counting.
    Raises:
        KeyspaceError: it cannot be read.
    """
    if target.nodes is not None:
        reports, problems = ask_reports(target.nodes, "keys", window_ms)
        top = _merge_reports(target.engine.execute("status"), list(reports.values()), window_ms, problems)
        top.member = leader_of(target)
        return top
    # A target without nodes is a folder, and has a store. This check only narrows the type.
    if target.store is None:
        return Top({})
    # A folder's limit comes from the site's settings, and is None if the folder was named by its path.
    status = target.engine.execute("status") | {"max_bytes": target.max_bytes}
    return _merge_reports(status, [_report_of_folder(target.store, window_ms)], window_ms, [])


def _report_of_folder(store: Store, window_ms: int) -> list[dict[str, Any]]:
    """Return a folder's report in the form of a node's: the size of each prefix, and the calls during a window.

    The processes that use the folder count their calls only once they have noticed that it is watched. The sizes are
    measured while waiting for that.
    """
    if not window_ms:
        return report(_survey(store), {})
    with watch_folder(store.path, (window_ms + NOTICED_MS) / 1000 + _SURVEY_MOST_S) as read_counts:
        noticed_at_s = steady_s() + NOTICED_MS / 1000
        contents = _survey(store)
        sleep(max(noticed_at_s - steady_s(), 0))
        counts_before = read_counts()
        sleep(window_ms / 1000)
        return report(contents, between(counts_before, read_counts()))


def _survey(store: Store) -> list[dict[str, Any]]:
    return survey(store, lambda: sleep(_PAUSE_S)).rows()


def _key_text(key: bytes) -> str:
    return key.decode(errors="surrogateescape")


def _total_calls(rows: list[dict[str, Any]]) -> int:
    """Return the number of a key's reads and writes on all nodes."""
    return sum(row["reads"] + row["writes"] for row in rows)


def _merge_reports(
    status: dict[str, Any], reports: list[list[dict[str, Any]]], window_ms: int, problems: list[str]
) -> Top:
    """Combine the nodes' reports into one result.

    All nodes hold the same records, so a prefix's size comes from the node that reports the most keys. Each node counts
    only its own clients' calls, so those are added up. The reserved keys of tags are left out.

    Arguments:
        reports: each begins with ``{"contents": a row for each prefix}``, followed by a row for each of the most used
            keys.
        problems: sentences about the nodes that did not report.
    """

    def rates(rows: list[dict[str, Any]]) -> dict[str, float | None]:
        """Return the reads, writes and misses per second of one key or prefix; None if nothing was counted."""
        if not window_ms:
            return {f"{name}_per_s": None for name in COUNTED}
        return {f"{name}_per_s": sum(row[name] for row in rows) * 1000 / window_ms for name in COUNTED}

    rows_by_prefix: dict[tuple[int, bytes], list[dict[str, Any]]] = {}
    rows_by_key: dict[tuple[int, bytes], list[dict[str, Any]]] = {}
    for heading, *rows in reports:
        for row in heading["contents"]:
            rows_by_prefix.setdefault((row["database"], row["prefix"]), []).append(row)
        for row in rows:
            rows_by_key.setdefault((row["database"], row["key"]), []).append(row)
    prefixes = []
    for (_, prefix), rows in rows_by_prefix.items():
        if prefix != RESERVED_PREFIX:
            row = max(rows, key=lambda row: int(row["keys"]))
            decoded_keys = {"prefix": _key_text(prefix), "largest_key": _key_text(row["largest_key"])}
            size_fields = {name: value for name, value in row.items() if name not in COUNTED}
            prefixes.append(size_fields | decoded_keys | rates(rows))
    # Each item is a pair of a database number and a key.
    hottest_keys = sorted(rows_by_key, key=lambda address: -_total_calls(rows_by_key[address]))
    return Top(
        status,
        sorted(prefixes, key=lambda row: -int(row["bytes"])),
        [
            # A model's key is shown under the number of the ordinary database to which its database belongs.
            {"database": database % MODELS_BASE, "key": _key_text(key)} | rates(rows_by_key[database, key])
            for database, key in hottest_keys
            if not key.startswith(RESERVED_PREFIX)
        ],
        problems,
    )
