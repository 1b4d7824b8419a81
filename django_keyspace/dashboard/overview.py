"""A store's health and main figures, which both the list of stores and the store's own page show."""

from typing import Any

from django_keyspace.dashboard.sources import attempt, health_and_nodes, statistics_of, target_of
from django_keyspace.tools.cluster.health import Health, Verdict
from django_keyspace.tools.targets import Target


def list_row(alias: str) -> dict[str, Any]:
    """Return an alias's line in the list of stores."""
    target, error = attempt(lambda: target_of(alias))
    if target is None:
        return {"alias": alias, "error": error}
    sections = health_and_figures(target)
    error = "The cluster has no leader." if sections["has_no_leader"] else sections["error"]
    return {"alias": alias, "error": error, "verdict": sections["verdict"], **(sections["figures"] or {})}


def health_and_figures(target: Target) -> dict[str, Any]:
    """Return a store's ``verdict``, ``nodes`` and ``figures``. Without figures, ``error`` or ``has_no_leader`` says why."""
    health, _ = attempt(lambda: health_and_nodes(target))
    verdict, nodes = health or (None, [])
    sections = {"verdict": verdict, "nodes": nodes, "has_no_leader": health is not None and has_no_leader(*health)}
    if sections["has_no_leader"]:  # the figures come from the leader, so asking would only wait for one
        return sections | {"figures": None, "error": ""}
    figures, error = attempt(lambda: statistics_of(target))
    return sections | {"figures": figures, "error": error}


def has_no_leader(verdict: Verdict, nodes: list[dict[str, Any]]) -> bool:
    """Return whether a result of ``health_and_nodes`` shows a cluster in which some nodes answer, but none leads."""
    is_cluster = len(nodes) > 1
    return is_cluster and verdict.health is Health.CRITICAL and all(node["role"] != "leader" for node in nodes)
