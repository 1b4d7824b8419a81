"""Gathers reports from all nodes of a group."""

from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

from django_keyspace.client.remote import ask_node
from django_keyspace.exceptions import KeyspaceError, NoConnection
from django_keyspace.tools.cluster.diagnosis import Answer
from django_keyspace.tools.cluster.node_client import NodeGroup, ask_all

PATIENCE_MS: Final = 120_000
"""Surveying a large store takes a long time."""


def ask_reports(nodes: NodeGroup, subject: str, window_ms: int = 0) -> tuple[dict[str, list[Any]], list[str]]:
    """Request a report from each node of a group, concurrently.

    Arguments:
        nodes: the nodes; members that the location does not list are asked as well.
        subject: one of ``operations.REPORTS``.
        window_ms: how long the nodes count calls.
    Returns:
        The reports by node, and a sentence about each node that gave none.
    Raises:
        KeyspaceError: no node reports.
    """
    answers = ask_all(nodes).answers
    reachable = [answer for answer in answers if answer.status is not None]
    problems = [f"{answer.name or answer.endpoint}: {answer.error}" for answer in answers if answer.status is None]
    if not reachable:
        raise next((answer.error for answer in answers if answer.error), NoConnection("No node answers."))

    def ask(answer: Answer) -> Any:
        """Return a node's report, or the error as a value, so that one failure does not hide the other reports."""
        call = ("node_report", subject, window_ms)
        try:
            return ask_node(answer.endpoint, nodes.security, *call, timeout_ms=window_ms + PATIENCE_MS)
        except KeyspaceError as error:
            return error

    with ThreadPoolExecutor(len(reachable)) as threads:
        results = list(threads.map(ask, reachable))
    reports = {
        answer.name: list(report)
        for answer, report in zip(reachable, results, strict=True)
        if not isinstance(report, Exception)
    }
    problems += [
        f"{answer.name}: {report}"
        for answer, report in zip(reachable, results, strict=True)
        if isinstance(report, Exception)
    ]
    if not reports:
        raise next(report for report in results if isinstance(report, Exception))
    return reports, problems
