"""Collects the sections of a store's page in the admin, as dicts for its templates.

A *target* is the store of an alias: a local folder, in which case its ``nodes`` is None, or a node or cluster. A store
has several numbered databases, and the alias uses one of them. Stored text passes through ``display``, which masks
session ids, and other text through ``plain``, which makes it printable.

A section that fails shows its error, and the others still appear.
"""

import re
from collections.abc import Callable
from datetime import UTC, datetime
from itertools import pairwise
from typing import Any, Final

from django.core.management.base import CommandError
from django.utils import timezone

from django_keyspace.backend.aliases import keyspace_aliases
from django_keyspace.dashboard.charts import Chart, fill, hit_ratio, polylines
from django_keyspace.dashboard.masking import display
from django_keyspace.exceptions import KeyspaceError
from django_keyspace.kv.upkeep.key_labels import model_key_label
from django_keyspace.store.stats import fill_history
from django_keyspace.store.stats.slow_calls import KEY_BYTES_KEPT
from django_keyspace.tools.cluster.diagnosis import lag_of
from django_keyspace.tools.cluster.health import Verdict, health_of_nodes, health_of_store
from django_keyspace.tools.cluster.node_client import ask_all
from django_keyspace.tools.cluster.node_reports import ask_reports
from django_keyspace.tools.cluster.risks import durability_risks, risks_of
from django_keyspace.tools.output.tables import duration, plain, size
from django_keyspace.tools.targets import Target, target_from
from django_keyspace.tools.top import hit_period, leader_of, measure_top, slow_calls

SURVEY_MS: Final = 500
"""How long the page counts calls."""
ROWS: Final = 10


def aliases() -> list[str]:
    """Return the aliases that the admin lists."""
    return keyspace_aliases()


def target_of(alias: str) -> Target:
    """Return the store of an alias. Raises :class:`CommandError`, also for a missing one, which is not created."""
    return target_from({"using": alias})


def attempt[T](function: Callable[[], T]) -> tuple[T | None, str]:
    """Call a function, and return ``(result, "")`` or ``(None, error message)``."""
    try:
        return function(), ""
    except (KeyspaceError, CommandError) as error:
        return None, display(str(error))


def statistics_of(target: Target) -> dict[str, Any]:
    """Return a store's statistics, formatted for the templates.

    ``records`` counts all databases of the store, and ``own_records`` only that of the alias. ``where_parts`` is the
    store's location, split after each comma and slash so that a line can break there.
    """
    status = target.status()
    used_bytes = status["used_bytes"]
    max_bytes = status["max_bytes"]
    ratio = status.get("hit_ratio")
    return {
        "where": plain(target.name),
        "where_parts": re.split("(?<=[,/])", plain(target.name)),
        "number": status["records"],
        "records": _count_records(status, slice(None)),
        "own_records": _count_records(status, slice(target.database, target.database + 1)),
        "used": size(used_bytes),
        "most": size(max_bytes),
        "used_percent": min(round(100 * used_bytes / max_bytes), 100) if max_bytes else 0,
        "hit_percent": None if ratio is None else round(100 * ratio, 1),
        "hit_period": hit_period(leader_of(target)),
        "evicted": f"{status.get('evicted', 0):,}",
        "evicted_idle": duration(status["evicted_idle_s"] * 1000) if status.get("evicted_idle_s") else "",
    }


def _count_records(status: dict[str, Any], databases: slice) -> dict[str, str]:
    """Return the formatted numbers of cache records and of model records in some databases."""
    cache, models = (sum(status[name][databases]) for name in ("records_by_database", "model_records_by_database"))
    return {"cache": f"{cache:,}", "models": f"{models:,}" if models else ""}


def health_and_nodes(target: Target) -> tuple[Verdict, list[dict[str, Any]]]:
    """Return the verdict on a store's health, and a table row for each of its nodes. A folder has no rows."""
    if target.nodes is None:
        return health_of_store("The folder can be read", target.folder_status()), []
    replies = ask_all(target.nodes)
    node_rows = []
    for reply in replies.answers:
        # The status is empty if the node has not answered.
        status = reply.facts
        node_rows.append(
            {
                "name": reply.name or "?",
                "address": str(reply.endpoint),
                "role": status.get("role", "no answer"),
                "lag": lag_of(reply, replies) if status else None,
                "free": size(status["disk_free_bytes"]) if status else "",
                "up": duration(status["uptime_ms"]) if status else "",
            }
        )
    risks = risks_of(replies, target.nodes) + durability_risks(target.aliases(), target.nodes)
    return health_of_nodes(replies, risks), node_rows


def charts_of(target: Target) -> list[Chart]:
    """Return the charts of a store's fill and hit ratio over the last day.

    They come from the store's history, a list of periodic samples. A chart needs two points, and is left out until it
    has them.
    """
    node, history = _history_of(target)
    if len(history) < 2:
        return []
    times_ms = [sample["at_ms"] for sample in history]
    begin = _local_time(times_ms[0])
    end = _local_time(times_ms[-1])
    period_ms = times_ms[0], times_ms[-1]
    charts = []
    if len(points := fill(history)) > 1:
        _, share = points[-1]
        charts.append(Chart("Fill", polylines(points, *period_ms), f"{share:.0%}", f"at {end}", begin, end, node))
    if len(points := hit_ratio(history)) > 1:
        at_ms, ratio = points[-1]
        # The latest ratio covers the time from the previous sample to its own.
        since_ms = next(before_ms for before_ms, after_ms in pairwise(times_ms) if after_ms == at_ms)
        period = f"from {_local_time(since_ms)} to {_local_time(at_ms)}"
        charts.append(Chart("Hit ratio", polylines(points, *period_ms), f"{ratio:.0%}", period, begin, end, node))
    return charts


def _history_of(target: Target) -> tuple[str, list[dict[str, int]]]:
    """Return the samples for a store's charts. In a cluster, the first part names the member that has taken them."""
    if target.nodes is None:
        return "", fill_history.read(target.name)
    reports, _ = ask_reports(target.nodes, "history")
    leader = leader_of(target)
    # Each member keeps a history of its own, and the leader answers most reads.
    node = leader if leader and len(reports.get(leader, ())) > 1 else max(reports, key=lambda name: len(reports[name]))
    return plain(node) if leader or len(reports) > 1 else "", reports[node]


def _local_time(at_ms: int) -> str:
    return f"{timezone.localtime(datetime.fromtimestamp(at_ms / 1000, UTC)):%d %b %H:%M}"


def contents_of(target: Target, *, counts_calls: bool) -> dict[str, Any]:
    """Return the tables of a store's largest prefixes, the prefixes with the most misses, and the hottest keys.

    This reads the whole store. The last two tables need calls to be counted for a while, which is always done on nodes.

    Arguments:
        counts_calls: also count the calls of a folder, which takes a few seconds.
    """
    are_calls_counted = counts_calls or target.nodes is not None
    survey = measure_top(target, SURVEY_MS if are_calls_counted else 0)
    # Reversed, so that the first alias wins if several use one database.
    alias_by_database = {database: alias for alias, database in reversed(target.aliases().items())}
    prefixes = [
        {
            **group,
            "prefix": display(group["prefix"]),
            # With an alias, the template links the prefix to a search.
            "alias": alias_by_database.get(group["database"]) if _is_searchable(group["prefix"]) else None,
            "size": size(group["bytes"]),
            "largest": size(group["largest_bytes"]),
        }
        for group in survey.largest[:ROWS]
    ]
    return {
        "prefixes": prefixes,
        "missing": [
            {**group, "prefix": display(group["prefix"]), "hit_percent": 100 * group["hit_ratio"]}
            for group in survey.missing[:ROWS]
        ],
        "is_counted": are_calls_counted,
        "keys": [{**row, "key": _key_label(row["key"])} for row in survey.keys[:ROWS]],
    }


def _key_label(key: str) -> str:
    return display(model_key_label(key) or key)


def _is_searchable(prefix: str) -> bool:
    """Return whether a row's label is a prefix of its keys, unlike that of a model or of "all others"."""
    is_model = prefix.startswith("model ")
    is_shown_unchanged = display(prefix) == prefix
    return ":" in prefix and not is_model and is_shown_unchanged


def _slow_key_label(key: str) -> str:
    """Mask a key of the slow log, which may have cut it in the middle of a session id."""
    if label := model_key_label(key):
        return display(label)
    is_cut = len(key.encode(errors="surrogateescape")) >= KEY_BYTES_KEPT
    return display(re.sub("[a-z0-9]{0,32}$", "...", key, count=1) if is_cut else key)


def slow_calls_of(target: Target) -> list[dict[str, Any]]:
    """Return the latest slow calls as rows for the template, with any session ids in their keys masked."""
    calls, _ = slow_calls(target)
    return [
        {
            "at": datetime.fromtimestamp(call["at_s"], UTC),
            "ms": round(call["seconds"] * 1000),
            "operation": call["operation"],
            "keys": "\n".join(map(_slow_key_label, call["keys"])),
            "client": plain(call["client"]),
        }
        for call in calls[:ROWS]
    ]
