"""The NetworkPolicy of docs/deploy/kubernetes.md admits the pods that the page names, and no others."""

import re
from typing import Any

import pytest
import yaml

from tests.support.doc_pages import blocks, read

PAGE = read("docs/deploy/kubernetes.md")
(MANIFEST,) = (block.text for block in blocks(PAGE) if "kind: StatefulSet" in block.text)
SPECS = {resource["kind"]: resource["spec"] for resource in yaml.safe_load_all(MANIFEST)}
NODE = SPECS["StatefulSet"]["template"]
OWN_NAMESPACE = "shop"
PROMETHEUS = {"app.kubernetes.io/name": "prometheus"}
Labels = dict[str, str]


def site_labels() -> Labels:
    (label,) = re.findall("the site's pods the label `(.+?)`", PAGE)
    return dict(yaml.safe_load(label))


def port_of(flag: str) -> int:
    (container,) = NODE["spec"]["containers"]
    (address,) = (word for word in container["args"] if word.startswith(f"{flag}="))
    return int(address.rpartition(":")[2])


def selects(selector: dict[str, Labels], labels: Labels) -> bool:
    return selector["matchLabels"].items() <= labels.items()


def is_peer(peer: dict[str, Any], namespace: str, labels: Labels) -> bool:
    if "podSelector" in peer and not selects(peer["podSelector"], labels):
        return False
    if "namespaceSelector" in peer:
        return selects(peer["namespaceSelector"], {"kubernetes.io/metadata.name": namespace})
    return namespace == OWN_NAMESPACE


def open_ports(namespace: str, labels: Labels) -> set[int]:
    """Return the ports of a node that a pod can reach."""
    ports: set[int] = set()
    for rule in SPECS["NetworkPolicy"]["ingress"]:
        assert rule["from"] and rule["ports"], "an empty list admits everything"
        if any(is_peer(peer, namespace, labels) for peer in rule["from"]):
            ports.update(entry["port"] for entry in rule["ports"])
    return ports


def test_the_policy_limits_what_reaches_the_nodes() -> None:
    policy = SPECS["NetworkPolicy"]
    assert selects(policy["podSelector"], NODE["metadata"]["labels"])
    assert not selects(policy["podSelector"], site_labels())
    assert policy["policyTypes"] == ["Ingress"]


def test_nodes_sites_and_prometheus_reach_only_their_port() -> None:
    assert open_ports(OWN_NAMESPACE, NODE["metadata"]["labels"]) == {port_of("--listen")}
    assert open_ports(OWN_NAMESPACE, site_labels()) == {port_of("--listen")}
    assert open_ports("monitoring", PROMETHEUS) == {port_of("--http")}


@pytest.mark.parametrize("namespace", [OWN_NAMESPACE, "monitoring", "other"])
def test_a_pod_without_a_label_reaches_nothing(namespace: str) -> None:
    assert open_ports(namespace, {"app": "blog"}) == set()


def test_labels_do_not_count_in_another_namespace() -> None:
    assert open_ports("other", NODE["metadata"]["labels"] | site_labels() | PROMETHEUS) == set()
