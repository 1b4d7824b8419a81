"""Runs the collector's recipe of docs/operate/monitoring.md under gunicorn, in multiprocess mode, while a node hangs."""

import contextlib
import json
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

import pytest
import yaml

from django_keyspace.node.process import free_ports, node_environment
from django_keyspace.testing import RunningNode, running_node
from tests.support.doc_pages import ROOT, blocks, read
from tests.support.waiting import WAIT_S, await_condition

pytest.importorskip("gunicorn")
pytest.importorskip("prometheus_client")
pytestmark = [pytest.mark.slow, pytest.mark.node]
RECIPE, SCRAPE_CONFIG = (
    block.text for block in blocks(read("docs/operate/monitoring.md")) if "metrics/keyspace" in block.text
)


def get(url: str) -> str:
    with build_opener(ProxyHandler({})).open(f"http://{url}", timeout=WAIT_S) as response:
        return response.read().decode()


@pytest.fixture
def node() -> Iterator[RunningNode]:
    with running_node() as node:
        yield node
        node.kill()


@pytest.fixture
def site(node: RunningNode, tmp_path: Path) -> Iterator[str]:
    locations = {"default": node.location, "records": f"keyspace://{node.address}/1", "local": str(tmp_path / "cache")}
    caches = {
        name: {"BACKEND": "django_keyspace.backend.KeyspaceCache", "LOCATION": at} for name, at in locations.items()
    }
    (tmp_path / "conf.py").write_text(f"SECRET_KEY, ROOT_URLCONF, CACHES = 'k' * 50, 'urls', {caches}")
    (tmp_path / "urls.py").write_text(f"urlpatterns = []\n{RECIPE}")
    environment = node_environment() | {"DJANGO_SETTINGS_MODULE": "conf", "PROMETHEUS_MULTIPROC_DIR": str(tmp_path)}
    with socket.create_server(("127.0.0.1", 0)) as listener:
        command = [sys.executable, "-m", "gunicorn", "--workers=2", "--no-control-socket"]
        command += [f"--bind=fd://{listener.fileno()}", "django.core.wsgi:get_wsgi_application()"]
        with subprocess.Popen(command, cwd=tmp_path, env=environment, pass_fds=[listener.fileno()]) as server:
            yield f"127.0.0.1:{listener.getsockname()[1]}"
            server.terminate()


def test_the_recipe_exports_each_alias(site: str) -> None:
    await_condition(lambda: get(f"{site}/metrics/keyspace").count("\nkeyspace_store_records{") == 3)


@pytest.mark.exhaustive
@pytest.mark.timeout(300)
@pytest.mark.skipif(not shutil.which("prometheus"), reason="Prometheus is not installed")
def test_prometheus_fires_for_a_hanging_node(node: RunningNode, site: str, tmp_path: Path) -> None:
    config = yaml.safe_load(SCRAPE_CONFIG.replace("10.0.0.21:8000", site))
    config["global"] = {"scrape_interval": "10s", "evaluation_interval": "5s"}
    config["rule_files"] = [str(ROOT / "django_keyspace/management/monitoring/alerts.yml")]
    (tmp_path / "prometheus.yml").write_text(yaml.safe_dump(config))
    address = f"127.0.0.1:{free_ports(1)[0]}"

    def aliases(query: str) -> set[str]:
        time.sleep(0.5)
        with contextlib.suppress(OSError):
            rows = json.loads(get(f"{address}/api/v1/query?query={query}"))["data"]["result"]
            return {row["metric"]["alias"] for row in rows}
        return set()

    flags = ["--config.file=prometheus.yml", "--storage.tsdb.path=series", f"--web.listen-address={address}"]
    with subprocess.Popen(["prometheus", *flags], cwd=tmp_path) as prometheus:
        try:
            await_condition(lambda: len(aliases("keyspace_store_up==1")) == 3)
            node.send_signal(signal.SIGSTOP)
            firing = "ALERTS{alertname='KeyspaceStoreDown',alertstate='firing'}"
            await_condition(lambda: aliases(firing) == {"default", "records"}, 150)
        finally:
            prometheus.kill()
