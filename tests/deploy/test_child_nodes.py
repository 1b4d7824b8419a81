"""The nodes that the package starts work in a shell that is set up for production."""

import socket
import sys
from pathlib import Path
from typing import Any

import pytest

from django_keyspace.backend import KeyspaceCache
from django_keyspace.exceptions import AuthenticationFailed
from django_keyspace.kyoto import EmbeddedServer, EmbeddedTokyoTyrantServer
from django_keyspace.testing import running_cluster, running_node
from tests.management.conftest import run

pytestmark = [pytest.mark.slow, pytest.mark.node, pytest.mark.skipif(sys.platform == "win32", reason="needs clusters")]
OTHER = "a secret for this one node"


def secret_file(path: Path, secret: bytes) -> Path:
    path.touch(0o600)
    path.write_bytes(secret)
    return path


@pytest.fixture(autouse=True)
def production(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    file = secret_file(tmp_path / "secret", b"the secret of production\nand its successor, too\n")
    monkeypatch.setenv("KEYSPACE_SECRET_FILE", str(file))
    monkeypatch.setenv("KEYSPACE_HTTP_TOKEN", "the token of production")
    monkeypatch.setenv("KEYSPACE_ETCD_PASSWORD", "the password of production")
    return file


def count(location: str, **options: Any) -> int:
    return KeyspaceCache(location, {"OPTIONS": {"timeout_ms": 60_000, **options}}).incr("n", default=0)


@pytest.mark.parametrize("flags", [[], ["--redis=127.0.0.1:0"]])
@pytest.mark.parametrize("server_class", [EmbeddedServer, EmbeddedTokyoTyrantServer])
def test_embedded_servers(server_class: Any, flags: list[str]) -> None:
    with server_class(server_args=flags) as server:
        server.client.set("tree", "elm")
        assert server.client.get("tree") == "elm"


@pytest.mark.parametrize("start", [running_node, running_cluster])
def test_clients_with_and_without_options(start: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    with start() as running:
        assert count(running.location) == 1
        monkeypatch.delenv("KEYSPACE_SECRET_FILE")
        assert count(running.location, **running.options) == 2


def test_redis_clients_need_no_password() -> None:
    redis = pytest.importorskip("redis")
    with running_node(redis="127.0.0.1:0") as node, redis.Redis.from_url(node.facts["redis"]) as client:
        assert client.incr("n") == 1


@pytest.mark.parametrize("start", [running_node, running_cluster])
def test_the_options_of_a_node_with_a_redis_port_override_the_environment(start: Any) -> None:
    with start(redis="127.0.0.1:0") as running:
        assert count(running.location, **running.options) == 1
        with pytest.raises(AuthenticationFailed):  # a site's empty variable must not switch authentication off
            count(running.location, secret="")


def test_a_secret_that_cannot_be_read(production: Path) -> None:
    production.unlink()
    with running_node() as node:
        assert node.facts["secret"] == "none"


def test_a_binary_secret(production: Path) -> None:
    production.write_bytes(b"ab\0\xf1z" * 8)
    with running_node() as node:
        assert (count(node.location), count(node.location, **node.options)) == (1, 2)


@pytest.mark.parametrize("way", ["secret", "secret_file", "config"])
def test_a_secret_of_its_own_wins(way: str, tmp_path: Path) -> None:
    file, config = secret_file(tmp_path / "other", OTHER.encode()), tmp_path / "node.toml"
    config.write_text(f"secret_file = '{file}'")
    with running_node(**{way: {"secret": OTHER, "secret_file": file, "config": config}[way]}) as node:
        assert count(node.location, secret=OTHER) == 1


def test_a_failed_first_cluster_binds_no_later_one(tmp_path: Path) -> None:
    command = ("keyspace_cluster", "--data", tmp_path / "cluster", "--once")
    with socket.create_server(("127.0.0.1", 0)) as taken:
        error = str(run(*command, "--nodes=2", "--port", taken.getsockname()[1] - 1).error)
    assert "with --port" in error and "--listen" not in error and not (tmp_path / "cluster").exists()
    assert "exited with code 2" in str(run(*command, "--nodes=2", "--port=0", "--", "--max-bytes=1").error)
    host, port = run(*command, "--nodes=1", "--port=0", "--json").json["nodes"]["n1"]["address"].split(":")
    with socket.create_server((host, int(port))):
        assert "may be running already" in str(run(*command).error)
