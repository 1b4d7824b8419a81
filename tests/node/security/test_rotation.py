"""Real nodes and their clients follow a rotated secret file, whenever SIGHUP arrives."""

import asyncio
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from django_keyspace.backend import KeyspaceCache
from django_keyspace.client.remote import ask_node
from django_keyspace.exceptions import AuthenticationFailed
from django_keyspace.protocol.addresses import parse_location
from django_keyspace.protocol.security import Security, make_security
from django_keyspace.testing import RunningNode, running_node
from tests.management.conftest import run
from tests.support.waiting import await_condition

pytestmark = [pytest.mark.node, pytest.mark.slow]
OLD = "old-" * 8
NEW = "new-" * 8


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[RunningNode]:
    for name in ("node.secret", "site.secret"):
        (tmp_path / name).touch(0o600)
        (tmp_path / name).write_text(OLD)
    monkeypatch.setenv("KEYSPACE_SECRET_FILE", str(tmp_path / "site.secret"))
    with running_node(data=tmp_path / "data", secret_file=tmp_path / "node.secret") as running:
        yield running


def restart_with(node: RunningNode, secret: str) -> None:
    node.stop()
    (node.data.parent / "node.secret").write_text(secret)
    node.start()


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("is_cluster", [False, True])
def test_a_client_reads_its_file_again(node: RunningNode, tmp_path: Path, is_async: bool, is_cluster: bool) -> None:
    if is_cluster:
        assert run("keyspace_members", "create", "--location", node.location).error is None
    cache = KeyspaceCache(node.location, {"OPTIONS": {"replica": False}})

    def count() -> int:
        return asyncio.run(cache.aincr("visits", default=0)) if is_async else cache.incr("visits", default=0)

    assert count() == 1
    restart_with(node, NEW)
    with pytest.raises(AuthenticationFailed, match=r"Put the node's secret into .*site\.secret"):
        count()
    (tmp_path / "site.secret").unlink()
    with pytest.raises(AuthenticationFailed, match="cannot be read"):
        count()
    (tmp_path / "site.secret").touch(0o600)
    (tmp_path / "site.secret").write_text(NEW)
    assert count() == 2
    restart_with(node, OLD)
    with pytest.raises(AuthenticationFailed):
        count()


def reach(node: RunningNode, security: Security) -> None:
    ask_node(parse_location(node.location).endpoints[0], security, "node_status", timeout_ms=20_000)


def test_each_address_keeps_the_secret_that_it_has_accepted(node: RunningNode, tmp_path: Path) -> None:
    security = make_security(uses_tls=False)
    (tmp_path / "site.secret").write_text(NEW)
    with running_node(secret_file=tmp_path / "site.secret") as rotated:
        for one in (rotated, node, rotated, node):
            reach(one, security)
    # The site has seen the new secret, so it no longer depends on the file for the remaining nodes.
    (tmp_path / "site.secret").unlink()
    restart_with(node, NEW)
    reach(node, security)


def test_a_node_may_return_to_the_old_secret_until_all_have_left_it(node: RunningNode, tmp_path: Path) -> None:
    security = make_security(uses_tls=False)
    (tmp_path / "other.secret").touch(0o600)
    (tmp_path / "other.secret").write_text(OLD)
    with running_node(secret_file=tmp_path / "other.secret") as other:
        reach(other, security)
        (tmp_path / "site.secret").write_text(NEW)
        for secret in (NEW, OLD, NEW):
            restart_with(node, secret)
            reach(node, security)
        (tmp_path / "other.secret").write_text(NEW)
        other.send_signal(signal.SIGHUP)
        await_condition(lambda: "Reloaded the secret" in other.errors())
        reach(other, security)
    restart_with(node, OLD)
    with pytest.raises(AuthenticationFailed):
        reach(node, security)


def test_nodes_behind_one_address_change_their_secrets_one_at_a_time(node: RunningNode, tmp_path: Path) -> None:
    security = make_security(uses_tls=False)
    reach(node, security)
    node.stop()
    (tmp_path / "site.secret").write_text(NEW)
    address = str(parse_location(node.location).endpoints[0])
    with running_node(node_id="rotated", listen=address, secret_file=tmp_path / "site.secret") as rotated:
        reach(rotated, security)
    node.start()
    reach(node, security)


def test_a_secret_in_an_option_needs_a_restart(node: RunningNode) -> None:
    with pytest.raises(AuthenticationFailed, match="restart the site"):
        KeyspaceCache(node.location, {"OPTIONS": {"secret": NEW}}).set("visits", 1)


def test_a_node_keeps_its_rotated_secret_when_it_becomes_a_cluster(node: RunningNode, tmp_path: Path) -> None:
    for name in ("node.secret", "site.secret"):
        (tmp_path / name).write_text(NEW)
    node.send_signal(signal.SIGHUP)
    await_condition(lambda: "Reloaded the secret" in node.errors())
    assert run("keyspace_members", "create", "--location", node.location).error is None


def test_a_reload_during_the_imports_is_done_later(
    node: RunningNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "sitecustomize.py").write_text(
        "import signal, sys\n"
        "def hang_up(event, arguments):\n"
        "    if event == 'import' and arguments[0] == 'lmdb':\n"
        "        signal.raise_signal(signal.SIGHUP)\n"
        "sys.addaudithook(hang_up)\n"
    )
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    restart_with(node, OLD)
    assert node.errors().count("Reloaded the secret") == 1
