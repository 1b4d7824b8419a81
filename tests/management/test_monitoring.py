"""The alert rules and the dashboard load, and use only metrics that nodes export."""

from __future__ import annotations

import http.client
import json
import re
import shutil
import subprocess
import time
from pathlib import Path

import pytest

from django_keyspace.node.server.monitoring.metrics import MORE_GAUGES
from django_keyspace.testing import RunningCluster, RunningNode, running_node
from tests.certificates import Certificates
from tests.management.conftest import CLUSTER, place_of, run

NAME = re.compile(r"\b(?:keyspace|process)_[a-z_]+\b")
SUFFIX = re.compile(r"_(?:bucket|sum|count)$")


def page(node: RunningNode) -> str:
    connection = http.client.HTTPConnection(node.facts["http"].split("/")[2], timeout=30)
    connection.request("GET", "/metrics")
    text = connection.getresponse().read().decode()
    connection.close()
    return text


def expressions(kind: str) -> list[str]:
    """What Prometheus is asked."""
    text = run("keyspace_monitoring", kind).out
    if kind == "dashboard":
        panels = json.loads(text)["panels"]
        return [target["expr"] for panel in panels for target in panel["targets"]]
    return re.findall(r"expr: (?:\|\n)?((?:.|\n)+?)\n        (?:for|labels):", text)


@pytest.mark.node
@pytest.mark.parametrize(("kind", "least"), [("alerts", 11), ("dashboard", 18)])
def test_only_known_metrics_are_queried(kind: str, least: int, three_nodes: RunningCluster) -> None:
    text = page(three_nodes.leader())
    known = {line.split()[2] for line in text.splitlines() if line.startswith("# TYPE ")}
    known |= {f"keyspace_{name}" for name in MORE_GAUGES}
    found = expressions(kind)
    asked = {SUFFIX.sub("", name) for expression in found for name in NAME.findall(expression)}
    assert len(found) >= least and asked and asked <= known


def test_dashboard_has_a_valid_layout() -> None:
    dashboard = json.loads(run("keyspace_monitoring", "dashboard").out)
    ids = [panel["id"] for panel in dashboard["panels"]]
    assert dashboard["uid"] == "keyspace" and len(ids) == len(set(ids))
    boxes = [panel["gridPos"] for panel in dashboard["panels"]]
    places = [
        (x, y)
        for box in boxes
        for x in range(box["x"], box["x"] + box["w"])
        for y in range(box["y"], box["y"] + box["h"])
    ]
    assert len(places) == len(set(places)) and max(x for x, _ in places) < 24, "no panel covers another one"


@pytest.mark.skipif(shutil.which("promtool") is None, reason="promtool comes with Prometheus")
def test_prometheus_accepts_the_rules(tmp_path: Path) -> None:
    rules = tmp_path / "alerts.yml"
    rules.write_text(run("keyspace_monitoring", "alerts").out)
    assert subprocess.run(["promtool", "check", "rules", str(rules)], check=False).returncode == 0


@pytest.mark.node
def test_certificate_expiry_metric(tmp_path: Path) -> None:
    with running_node(http="127.0.0.1:0", **Certificates(tmp_path).node_options()) as node:
        head = "keyspace_certificate_expiry_timestamp_seconds "
        [line] = [line for line in page(node).splitlines() if line.startswith(head)]
        assert float(line.split()[1]) > time.time_ns() / 1e9


@pytest.mark.node
@pytest.mark.parametrize("kind", ["node", CLUSTER])
def test_hits_and_misses(kind: str, request: pytest.FixtureRequest, tmp_path: Path) -> None:
    node = request.getfixturevalue("one_node") if kind == "node" else request.getfixturevalue("three_nodes").leader()

    def counts() -> tuple[int, int]:
        lines = dict(line.rsplit(" ", 1) for line in page(node).splitlines() if line.startswith("keyspace_store_"))
        return int(lines["keyspace_store_hits_total"]), int(lines["keyspace_store_misses_total"])

    with place_of(kind, request, tmp_path) as place:
        place.put("a", "x")
        before = counts()
        place.engine.execute("get", 0, b"a")
        place.engine.execute("get", 0, b"none")
        place.engine.execute("get_many", 0, [b"a", b"none"])
        after = counts()
    assert (after[0] - before[0], after[1] - before[1]) == (2, 2)
