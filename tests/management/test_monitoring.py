"""The alert rules and the dashboard load, and use only metrics that exist where the manual says."""

import http.client
import json
import re
import shutil
import subprocess
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from django_keyspace.node.server.monitoring.metrics import MORE_GAUGES
from django_keyspace.prometheus import TASK_GAUGES, StoreCollector
from django_keyspace.testing import RunningCluster, RunningNode, running_cluster, running_node
from django_keyspace.testing.cluster import ask_node
from tests.management.conftest import CLUSTER, alias_at, place_of, run
from tests.support.certificates import Certificates
from tests.support.doc_pages import codes, read, table_rows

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
    known |= {"keyspace_store_up", *TASK_GAUGES, "keyspace_archive_lag_seconds"} if kind == "alerts" else set()
    found = expressions(kind)
    asked = {SUFFIX.sub("", name) for expression in found for name in NAME.findall(expression)}
    assert len(found) >= least and asked and asked <= known


@pytest.mark.node
def test_each_rule_has_its_metrics_where_the_manual_says(
    one_node: RunningNode, three_nodes: RunningCluster, tmp_path: Path, settings: Any
) -> None:
    pytest.importorskip("prometheus_client")
    settings.CACHES = {"default": alias_at(tmp_path / "store")}

    def sampled(node: RunningNode) -> set[str]:
        return set(re.findall(r"^\w+", page(node), re.MULTILINE))

    for node in (one_node, three_nodes.leader()):
        ask_node(node, "exists", 0, b"durations appear with the first call")
    collected = {sample.name for family in StoreCollector(archives=[tmp_path]).collect() for sample in family.samples}
    of_nodes = sampled(one_node) & sampled(three_nodes.leader())
    exported = {
        "The collector": collected,
        "Folders and nodes": collected & of_nodes,
        "Nodes": of_nodes,
        "Single nodes": sampled(one_node),
        "Clusters": sampled(three_nodes.leader()),
        # Other tests start such nodes, and read these.
        "Nodes with TLS": {"keyspace_certificate_expiry_timestamp_seconds", "keyspace_certificates_ending"},
        "The collector, with tasks": set(TASK_GAUGES),
        "Clusters with etcd": {"keyspace_cluster_etcd_writable"},
    }
    names = re.findall(r"alert: (\w+)", run("keyspace_monitoring", "alerts").out)
    rules = dict(zip(names, expressions("alerts"), strict=True))
    for source, alerts in table_rows(read("docs/operate/monitoring.md"), "Metrics from"):
        for name in codes(alerts):
            assert set(NAME.findall(rules.pop(name))) <= exported[source], name
    assert not rules, "the manual lists every rule"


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
@pytest.mark.parametrize(("age_hours", "ending"), [(1, 0), (22, 1)])
def test_certificate_expiry_metric(tmp_path: Path, age_hours: int, ending: int) -> None:
    begin = datetime.now(UTC) - timedelta(hours=age_hours)
    cert, key = Certificates(tmp_path).issue("day", "127.0.0.1", not_before=begin, not_after=begin + timedelta(days=1))
    with running_node(http="127.0.0.1:0", tls_cert=cert, tls_key=key) as node:
        assert f"keyspace_certificates_ending {ending}" in page(node).splitlines()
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


@pytest.mark.slow
@pytest.mark.node
def test_only_voters_export_their_settings() -> None:
    with running_cluster(2, http="127.0.0.1:0", max_bytes=2**26) as cluster:
        assert f'keyspace_cluster_setting_info{{setting="max_bytes",value="{2**26}"}} 1' in page(cluster.leader())
        assert "keyspace_cluster_setting_info" not in page(cluster.join("web"))


HEALTHY = {
    'keyspace_cluster_voters{instance="n1"}': 3,
    'keyspace_cluster_voters_connected{instance="n1"}': 3,
    'keyspace_cluster_voters{instance="n2"}': 3,
    'keyspace_cluster_voters_connected{instance="n2"}': 3,
    'keyspace_cluster_role{instance="web",role="learner"}': 1,
    'keyspace_cluster_voters{instance="web"}': 3,
    'keyspace_cluster_voters_connected{instance="web"}': 2,
    'keyspace_cluster_setting_info{instance="n1",setting="max_bytes",value="9"}': 1,
    'keyspace_cluster_setting_info{instance="n2",setting="max_bytes",value="9"}': 1,
    'keyspace_cluster_setting_info{instance="n2",setting="extras",value="lua"}': 1,
    'keyspace_credential_warnings{instance="n1"}': 0,
    'keyspace_syncs_failing{instance="n1"}': 0,
    'keyspace_cluster_log_timestamp_seconds{instance="n1"}': 90_000,
    'keyspace_cluster_cache_emptied_timestamp_seconds{instance="n1"}': 0,
    'keyspace_certificate_expiry_timestamp_seconds{instance="n1"}': 86_400,
    'keyspace_certificates_ending{instance="n1"}': 0,
    'keyspace_certificate_expiry_timestamp_seconds{instance="older"}': 15 * 86_400,
}


@pytest.mark.skipif(shutil.which("promtool") is None, reason="promtool comes with Prometheus")
@pytest.mark.parametrize(
    ("alert", "changed"),
    [
        (None, {}),
        ("KeyspaceVoterUnlinked", {'keyspace_cluster_voters_connected{instance="n2"}': 2}),
        ("KeyspaceVotersDiffer", {'keyspace_cluster_setting_info{instance="n3",setting="max_bytes",value="1"}': 1}),
        ("KeyspaceLearnerNotPromoted", {'keyspace_cluster_voters{instance="n1"}': 1}),
        ("KeyspaceLearnerNotPromoted", {'keyspace_cluster_voters{instance="n1"}': 2}),
        ("KeyspaceCacheEmptied", {'keyspace_cluster_cache_emptied_timestamp_seconds{instance="n1"}': 89_000}),
        ("KeyspaceSyncsFailing", {'keyspace_syncs_failing{instance="n1"}': 1}),
        ("KeyspaceCredentialsAtRisk", {'keyspace_credential_warnings{instance="n1"}': 1}),
        ("KeyspaceCertificateEnds", {'keyspace_certificates_ending{instance="n1"}': 1}),
        ("KeyspaceCertificateEnds", {'keyspace_certificate_expiry_timestamp_seconds{instance="older"}': 13 * 86_400}),
    ],
)
def test_each_risk_fires_its_own_alert(alert: str | None, changed: dict[str, int], tmp_path: Path) -> None:
    (tmp_path / "alerts.yml").write_text(run("keyspace_monitoring", "alerts").out)
    series = [{"series": name, "values": f"{value}+0x20"} for name, value in (HEALTHY | changed).items()]
    firing = {
        "expr": 'count by (alertname) (ALERTS{alertstate="firing"})',
        "eval_time": "20m",
        "exp_samples": [{"labels": f'{{alertname="{alert}"}}', "value": 1}] if alert else [],
    }
    case = {"interval": "1m", "input_series": series, "promql_expr_test": [firing]}
    (tmp_path / "test.yml").write_text(json.dumps({"rule_files": ["alerts.yml"], "tests": [case]}))
    subprocess.run(["promtool", "test", "rules", "test.yml"], cwd=tmp_path, check=True)
