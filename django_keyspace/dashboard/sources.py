"""Collects the sections of a store's page. A section that fails shows its error, and the others still appear."""

from __future__ import annotations

import re
from collections.abc import Callable
from datetime import UTC, datetime
from itertools import pairwise
from typing import Any, Final, TypeVar

from django.core.management.base import CommandError
from django.utils import timezone

from django_keyspace.backend.aliases import keyspace_aliases
from django_keyspace.dashboard.charts import Chart, fill, hit_ratio, polylines
from django_keyspace.dashboard.masking import display
from django_keyspace.exceptions import KeyspaceError
from django_keyspace.kv.persistence.key_labels import model_key_label
from django_keyspace.management.cluster.diagnosis import lag_of
from django_keyspace.management.cluster.health import Verdict, health_of_nodes, health_of_store
from django_keyspace.management.cluster.node_client import ask_all
from django_keyspace.management.cluster.node_reports import ask_reports
from django_keyspace.management.cluster.risks import durability_risks, risks_of
from django_keyspace.management.output.tables import duration, plain, size
from django_keyspace.management.targets import Target, target_from
from django_keyspace.management.top import measure_top, slow_calls
from django_keyspace.store.stats import fill_history
from django_keyspace.store.stats.slow_calls import KEY_BYTES_KEPT

SURVEY_MS: Final = 500
"""How long the page counts calls."""
ROWS: Final = 10
T = TypeVar("T")


def aliases() -> list[str]:
    """Return the aliases that the admin lists."""
    return keyspace_aliases()


def target_of(alias: str) -> Target:
    """The store of an alias. Raises :class:`CommandError`, also for a missing one, which is not created."""
    return target_from({"using": alias})


def attempt(what: Callable[[], T]) -> tuple[T | None, str]:
    """Return ``(result, "")``, or ``(None, error message)``."""
    try:
        return what(), ""
    except (KeyspaceError, CommandError) as error:
        return None, display(str(error))


def overview(alias: str) -> dict[str, Any]:
    """One line of the list of stores."""
    found, error = attempt(lambda: figures_of_alias(target_of(alias)))
    verdict, _ = attempt(lambda: health_and_nodes(target_of(alias))[0] if found else None)
    return {"alias": alias, "error": error, "verdict": verdict, **(found or {})}


def figures_of_alias(target: Target) -> dict[str, Any]:
    """Return a store's statistics, formatted for display."""
    figures = target.status()
    used = figures["used_bytes"]
    most = figures["max_bytes"]
    ratio = figures.get("hit_ratio")
    return {
        "where": plain(target.name),
        "where_parts": re.split("(?<=[,/])", plain(target.name)),
        "number": figures["records"],
        "records": _records(figures, slice(None)),
        "own_records": _records(figures, slice(target.database, target.database + 1)),
        "used": size(used),
        "most": size(most),
        "used_percent": min(round(100 * used / most), 100) if most else 0,
        "hit_percent": None if ratio is None else round(100 * ratio, 1),
        "evicted": f"{figures.get('evicted', 0):,}",
        "evicted_idle": duration(figures["evicted_idle_s"] * 1000) if figures.get("evicted_idle_s") else "",
    }


def _records(figures: dict[str, Any], databases: slice) -> dict[str, str]:
    cache, models = (sum(figures[name][databases]) for name in ("records_by_database", "model_records_by_database"))
    return {"cache": f"{cache:,}", "models": f"{models:,}" if models else ""}


def health_and_nodes(target: Target) -> tuple[Verdict, list[dict[str, Any]]]:
    """Return the health of the store, and its nodes; no nodes for a folder."""
    if target.nodes is None:
        return health_of_store("The folder can be read", target.folder_status()), []
    answers = ask_all(target.nodes)
    nodes = []
    for answer in answers.answers:
        facts = answer.facts
        nodes.append(
            {
                "name": answer.name or "?",
                "address": str(answer.endpoint),
                "role": facts.get("role", "no answer"),
                "lag": lag_of(answer, answers) if facts else None,
                "free": size(facts["disk_free_bytes"]) if facts else "",
                "up": duration(facts["uptime_ms"]) if facts else "",
            }
        )
    risks = risks_of(answers, target.nodes) + durability_risks(target.aliases(), target.nodes)
    return health_of_nodes(answers, risks), nodes


def charts_of(target: Target) -> list[Chart]:
    """Fill and hit ratio of the last day. Empty until there are two lines of history."""
    if target.nodes is None:
        lines = fill_history.read(target.name)
    else:
        reports, _ = ask_reports(target.nodes, "history")
        lines = max(reports.values(), key=len)
    if len(lines) < 2:
        return []
    times_ms = [line["at_ms"] for line in lines]
    begin = _local_time(times_ms[0])
    end = _local_time(times_ms[-1])
    charts = []
    if len(points := fill(lines)) > 1:
        _, share = points[-1]
        charts.append(Chart("Fill", polylines(points), f"{share:.0%}", f"at {end}", begin, end))
    if len(points := hit_ratio(lines)) > 1:
        at_ms, ratio = points[-1]
        since_ms = next(before_ms for before_ms, after_ms in pairwise(times_ms) if after_ms == at_ms)
        period = f"from {_local_time(since_ms)} to {_local_time(at_ms)}"
        charts.append(Chart("Hit ratio", polylines(points), f"{ratio:.0%}", period, begin, end))
    return charts


def _local_time(at_ms: int) -> str:
    return f"{timezone.localtime(datetime.fromtimestamp(at_ms / 1000, UTC)):%d %b %H:%M}"


def contents_of(target: Target, *, counts_calls: bool) -> dict[str, Any]:
    """The largest prefixes, those with most misses, and the hottest keys. Reads the whole store.

    Arguments:
        counts_calls: also count the calls of a folder, which takes a few seconds.
    """
    is_counted = counts_calls or target.nodes is not None
    found = measure_top(target, SURVEY_MS if is_counted else 0)
    aliases = {database: alias for alias, database in reversed(target.aliases().items())}
    prefixes = [
        {
            **group,
            "prefix": display(group["prefix"]),
            "alias": aliases.get(group["database"]) if _is_searchable(group["prefix"]) else None,
            "size": size(group["bytes"]),
            "largest": size(group["largest_bytes"]),
        }
        for group in found.largest[:ROWS]
    ]
    return {
        "prefixes": prefixes,
        "missing": [
            {**group, "prefix": display(group["prefix"]), "hit_percent": 100 * group["hit_ratio"]}
            for group in found.missing[:ROWS]
        ],
        "is_counted": is_counted,
        "keys": [{**row, "key": _key_label(row["key"])} for row in found.keys[:ROWS]],
    }


def _key_label(key: str) -> str:
    return display(model_key_label(key) or key)


def _is_searchable(prefix: str) -> bool:
    """Return whether a row's label is a prefix of its keys, unlike that of a model or of "all others"."""
    is_model = prefix.startswith("model ")
    is_shown_unchanged = display(prefix) == prefix
    return ":" in prefix and not is_model and is_shown_unchanged


def _slow_key(key: str) -> str:
    """Mask a key of the slow log, which may have cut it in the middle of a session id."""
    if label := model_key_label(key):
        return display(label)
    is_cut = len(key.encode(errors="surrogateescape")) >= KEY_BYTES_KEPT
    return display(re.sub("[a-z0-9]{0,32}$", "...", key, count=1) if is_cut else key)


def slow_calls_of(target: Target) -> list[dict[str, Any]]:
    """The latest slow calls."""
    calls, _ = slow_calls(target)
    return [
        {
            "at": datetime.fromtimestamp(call["at_s"], UTC),
            "ms": round(call["seconds"] * 1000),
            "operation": call["operation"],
            "keys": "\n".join(map(_slow_key, call["keys"])),
            "client": plain(call["client"]),
        }
        for call in calls[:ROWS]
    ]
