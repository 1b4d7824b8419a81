"""The table of settings that members should share, and what is made from it."""

import argparse
import shlex
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from django_keyspace.node.security.tls import ServerTls
from django_keyspace.node.settings.cli import FLAGS, add_arguments, config_from
from django_keyspace.node.settings.config import NodeConfig
from django_keyspace.node.settings.shared_settings import OWN, SHARED, shared_flags, shared_values
from django_keyspace.node.settings.suggested_commands import joining_command
from tests.support.certificates import Certificates
from tests.support.doc_pages import read, table_rows

PLAIN = NodeConfig("n1", "127.0.0.1", 7080, "data")


def parsed(*words: str) -> NodeConfig:
    parser = argparse.ArgumentParser()
    add_arguments(parser)
    return config_from(vars(parser.parse_args(words)), environment={})


def test_each_flag_is_either_shared_or_a_nodes_own() -> None:
    assert sorted([*SHARED, *OWN]) == sorted(row.word for row in FLAGS)


def test_the_manual_lists_the_table() -> None:
    rows = table_rows(read("docs/deploy/cluster.md"), "Shared setting")
    assert rows == [[f"`{word}`", reason] for word, reason in SHARED.items()]


def test_defaults_are_not_printed() -> None:
    assert shared_flags(PLAIN) == {}


def test_the_printed_command_repeats_every_shared_setting(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    files = Certificates(tmp_path)
    monkeypatch.chdir(tmp_path)
    given = {
        "max_bytes": "3G",
        "scripts": "my shop.lua",
        "connections_max": 500,
        "election_timeout_ms": 900,
        "redis_evictable": "false",
        "tls_ca": files.strangers_ca,
        "tls_peer_ca": files.ca,
        "databases": 3,
        "value_bytes_max": "2M",
        "log": "etcd://127.0.0.1:1/shop",
        "shared_snapshots": tmp_path,
        "etcd_quota_bytes": "8G",
    }
    assert given.keys() == SHARED.keys()
    leader = config_from({"id": "n1", "data": "n1", **given, **files.node_options()}, environment={})
    command = joining_command("n2", [leader.address], files.node_options(), shared_flags(leader))
    joined = parsed(*shlex.split(command)[3:])
    scripts = (str(tmp_path / "my shop.lua"),)
    assert joined == replace(leader, node_id="n2", data=joined.data, port=joined.port, scripts=scripts)


def test_the_callers_ca_does_not_make_a_node_demand_certificates() -> None:
    assert "--tls-ca" not in joining_command("n2", ["10.0.0.1:7080"], {"tls_ca": "ca.pem"}, {})


def test_scripts_are_compared_by_their_text() -> None:
    here = shared_values(replace(PLAIN, scripts=("a.lua",)), ["x = 1"], {})
    assert here == shared_values(replace(PLAIN, scripts=("b.lua",)), ["x = 1"], {})
    assert here != shared_values(replace(PLAIN, scripts=("a.lua",)), ["x = 2"], {})


def test_cas_are_compared_by_their_certificates(tmp_path: Path) -> None:
    files = Certificates(tmp_path)
    old = Path(files.ca).read_text()
    new = Path(files.strangers_ca).read_text()

    def values(name: str, text: str) -> dict[str, str]:
        path = tmp_path / name
        path.write_text(text)
        tls = ServerTls(files.cert, files.key, None)
        tls.meet_peers(str(path))
        return shared_values(replace(PLAIN, tls_peer_ca=str(path), **files.node_options()), [], tls.checksums)

    assert values("a.pem", old + new) == values("b.pem", f"# The new CA\n{new}\n{old}")
    assert values("a.pem", old + new) != values("a.pem", old)


def test_redis_evictable_counts_only_with_a_redis_port() -> None:
    assert "redis_evictable" not in shared_values(PLAIN, [], {})
    assert shared_values(replace(PLAIN, redis=("127.0.0.1", 0)), [], {})["redis_evictable"] == "false"


@pytest.mark.parametrize(("module", "left"), [("lupa", "search"), ("re2", "lua"), ("rapidfuzz", "lua")])
def test_a_missing_extra_shows(module: str, left: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, module, None)
    assert shared_values(PLAIN, [], {})["extras"] == left
