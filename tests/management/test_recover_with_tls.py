"""``keyspace_recover`` notices running members that use TLS."""

import socketserver
import threading
from pathlib import Path

import pytest
from django.core.management import CommandError, call_command

from django_keyspace.protocol.addresses import parse_listen
from django_keyspace.testing import running_cluster
from tests.support.certificates import Certificates

pytestmark = [pytest.mark.slow, pytest.mark.node]


class PublishedPort(socketserver.TCPServer):
    """Accepts connections and closes them, like a proxy whose node is gone."""

    allow_reuse_address = True


def test_only_a_lost_majority_is_recovered(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    certificates, new = Certificates(tmp_path), tmp_path / "new"
    with running_cluster(3, tls_ca=certificates.ca, **certificates.node_options()) as cluster:
        survivor, lost, running = cluster.nodes.values()
        command = ["keyspace_recover", f"--data={survivor.data}", f"--to={new}", "--yes"]
        survivor.stop()
        lost.kill()
        with pytest.raises(CommandError, match=r"^n3 and this node are a majority"):
            call_command(*command)
        call_command(*command, "--look")
        assert "! Node n3 seems to be running" in capsys.readouterr().out and not new.exists()
        running.kill()
        with PublishedPort(parse_listen(running.address), socketserver.BaseRequestHandler) as proxy:
            threading.Thread(target=proxy.serve_forever).start()
            try:
                call_command(*command)
            finally:
                proxy.shutdown()
        assert new.exists()
