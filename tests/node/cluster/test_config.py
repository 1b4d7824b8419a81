"""A node's cluster options in flags, TOML and settings, and their validation."""

import argparse
from pathlib import Path
from typing import Any

import pytest

from django_keyspace.exceptions import ConfigurationError
from django_keyspace.node.settings.cli import add_arguments, config_from
from django_keyspace.node.settings.config import NodeConfig
from django_keyspace.node.settings.runtime_settings import Growing

OTHERS = ["--peer", "n2=10.0.0.2:7080", "--peer", "n3=[::1]:7081"]


def configured(*flags: str, defaults: dict[str, Any] | None = None) -> NodeConfig:
    parser = argparse.ArgumentParser()
    add_arguments(parser, defaults)
    given = parser.parse_args(["--id", "n1", "--data", "folder", *flags])
    return config_from(vars(given), defaults, {})


def test_peers_are_names_and_addresses() -> None:
    config = configured(*OTHERS)
    assert config.peers == (("n2", "10.0.0.2:7080"), ("n3", "[::1]:7081"))
    assert config.seeks_cluster
    assert config.address == "127.0.0.1:7080"
    assert (
        configured("--listen", "127.0.0.1:7090", "--advertise", "n1.example:7080", *OTHERS).address == "n1.example:7080"
    )
    assert not configured().seeks_cluster


def test_a_node_skips_its_own_entry() -> None:
    assert configured("--peer", "n1=127.0.0.1:7080", *OTHERS) == configured(*OTHERS)


def test_a_node_may_join_by_several_members() -> None:
    config = configured("--join", "10.0.0.2, [::1]:7081")
    assert config.join == ("10.0.0.2:7080", "[::1]:7081")
    assert config.seeks_cluster


def test_timeouts_and_limits_reach_the_runtime() -> None:
    config = configured("--election-timeout-ms", "2000", "--snapshot-entries", "5000")
    settings = config.runtime_settings()
    assert (settings.election_timeout_ms, settings.tick_ms, settings.snapshot_entries) == (2000, 200, 5000)


def test_file_and_settings_accept_the_same_options(tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_text('peer = ["n2=10.0.0.2:7080"]\nelection_timeout_ms = 900\n')
    config = configured("--config", str(file))
    assert (config.peers, config.election_timeout_ms) == ((("n2", "10.0.0.2:7080"),), 900)
    file.write_text('[peer]\nn2 = "10.0.0.2:7080"\n')
    assert configured("--config", str(file)).peers == (("n2", "10.0.0.2:7080"),)
    assert configured(defaults={"PEER": {"n4": "10.0.0.4:1"}}).peers == (("n4", "10.0.0.4:1"),)
    # A flag wins over all of them.
    assert configured("--config", str(file), "--peer", "n9=10.0.0.9:9").peers == (("n9", "10.0.0.9:9"),)


@pytest.mark.parametrize(
    ("flags", "words"),
    [
        (["--peer", "n2"], "is not NAME=HOST:PORT"),
        (["--peer", "n2=here:there"], "is not HOST:PORT"),
        (["--peer", "n2=10.0.0.2:0"], "needs a port"),
        (["--peer=_x=10.0.0.2:1"], "not a valid node name"),
        (["--peer", "n1=10.0.0.2:7080"], "names only 'n1', which is this node"),
        (["--peer", "n1=10.0.0.1:7080", "--peer", "n1=10.0.0.4:7080", *OTHERS], "n1 appears twice"),
        (["--peer", "n2=10.0.0.2:1", "--peer", "n2=10.0.0.3:1"], "names of the nodes must differ: n2"),
        (["--peer", "n2=10.0.0.2:1", "--peer", "n3=10.0.0.2:1"], "addresses of the nodes must differ: 10.0.0.2:1"),
        (["--peer", "n2=127.0.0.1:7080"], "addresses of the nodes must differ: 127.0.0.1:7080"),
        ([*OTHERS, "--join", "10.0.0.2:1"], "Pass only one"),
        ([*OTHERS, "--listen", "127.0.0.1:0"], "needs a fixed port"),
        (["--join", "10.0.0.2:1", "--listen", "127.0.0.1:0"], "needs a fixed port"),
        ([*OTHERS, "--advertise", "0.0.0.0:7080"], "Other nodes cannot connect to 0.0.0.0"),
        (["--election-timeout-ms", "10"], "election timeout must be an integer from 50"),
        (["--snapshot-entries", "1"], "entries between snapshots"),
        (["--tls-peer-ca", "ca.pem"], "TLS needs both"),
    ],
)
def test_invalid_options_are_refused(flags: list[str], words: str) -> None:
    with pytest.raises(ConfigurationError, match=words.replace("[", r"\[")):
        configured(*flags)


@pytest.mark.parametrize("peer", ["n2=10.0.0.2:1", 5, [5]])
def test_peers_of_a_file_are_a_list(peer: Any) -> None:
    with pytest.raises(ConfigurationError, match="peer must be a list"):
        configured(defaults={"PEER": peer})


def test_snapshot_entries_grow_unless_they_are_set() -> None:
    assert isinstance(configured().runtime_settings().snapshot_entries, Growing)
    assert not isinstance(configured("--snapshot-entries=200000").runtime_settings().snapshot_entries, Growing)
