"""What a developer does with a new site, on every system."""

import json
import re
import subprocess
import sys
import urllib.error
import urllib.request
from pathlib import Path

import pytest
from django.core.management import get_commands, load_command_class

from django_keyspace.backend import KeyspaceCache
from django_keyspace.node.process import free_ports, is_free, node_environment
from django_keyspace.testing import NodeDidNotStart, running_node
from tests.management.conftest import run
from tests.platforms.consoles import console
from tests.project.site import Site
from tests.support.waiting import await_condition

pytestmark = [pytest.mark.slow, pytest.mark.node]

URLS = """
from django.core.cache import cache
from django.http import JsonResponse
from django.urls import path
urlpatterns = [path({!r}, lambda request: JsonResponse(dict(visits=cache.incr("visits", default=0))))]
"""
PARENT = """
import sys, time
from django_keyspace.testing import running_node
with running_node(data=sys.argv[1]) as node:
    print(node.address, flush=True)
    time.sleep(120)
"""


@pytest.fixture
def site(tmp_path: Path) -> Site:
    return Site(tmp_path / "my sité", has_model=True)


def visits(port: int, path: str) -> int | None:
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(
            f"http://127.0.0.1:{port}/{path}"
        ) as page:
            return json.load(page)["visits"]
    except urllib.error.HTTPError:
        raise
    except OSError:
        return None


def test_every_command_has_its_help() -> None:
    names = [name for name, app in get_commands().items() if app == "django_keyspace"]
    assert len(names) > 25
    for name in names:
        assert name in load_command_class("django_keyspace", name).create_parser("manage.py", name).format_help()


def test_runserver_reloads_and_stops_with_ctrl_c(site: Site) -> None:
    (port,) = free_ports(1)
    site.write("mysite/urls.py", URLS.format("first"))
    environment = site.environment | {"PYTHONWARNINGS": ""}
    with console("manage.py", "runserver", str(port), folder=site.root, environment=environment) as server:
        server.await_text("Quit the server")
        assert "no issues" in server.output
        assert await_condition(lambda: visits(port, "first")) == 1

        def reloads() -> bool:  # repeated, because the reloader misses a change before its first look
            if "reloading" not in server.output:
                site.write("mysite/urls.py", URLS.format("second"))
            return "reloading" in server.output

        await_condition(reloads)
        server.await_text("Quit the server", times=2)
        assert await_condition(lambda: visits(port, "second")) == 2
        assert server.press_ctrl_c() == 0
    assert "Traceback" not in server.output
    assert site.shell("from django.core.cache import cache; print(cache.get('visits'))") == "2"


def test_the_development_node_stops_with_ctrl_c_and_keeps_its_data(site: Site) -> None:
    for starts in (1, 2):
        with console(
            "manage.py", "keyspace_node", "--listen=0", folder=site.root, environment=site.environment
        ) as node:
            node.await_text('"LOCATION"')
            location = re.search(r'"LOCATION": "(.*)"', node.output)[1]
            assert KeyspaceCache(location, {}).incr("starts", default=0) == starts
            assert node.press_ctrl_c() == 0
        assert "synced and closed" in node.output
        # On macOS, the path of a temporary folder is too long for a Unix socket.
    assert not re.search("Traceback|WARNING(?!.*No Unix socket)|ERROR", node.output)


def test_a_redirected_dump_is_utf_8(site: Site) -> None:
    site.shell(r"Player.objects.create(name='\u00e9\u65e5')")
    command = [sys.executable, "manage.py", "keyspace_dump_models"]
    assert "é日" in subprocess.check_output(command, cwd=site.root, env=site.environment).decode()


def test_a_killed_node_keeps_its_data_and_its_port() -> None:
    with running_node() as node:
        cache = KeyspaceCache(node.location, {})
        cache.set("kept", 1)
        node.kill()
        node.start()
        assert cache.get("kept") == 1
        assert node.facts["process"] == str(node.pid)
        assert node.stop() == 0
        assert "synced and closed" in node.errors()


def test_a_second_node_gets_neither_the_port_nor_the_folder() -> None:
    with running_node() as node:
        with pytest.raises(NodeDidNotStart, match="Another program listens"), running_node(listen=node.address):
            pass
        with (
            pytest.raises(NodeDidNotStart, match=f"in use by node n1 .process {node.pid}"),
            running_node(data=node.data),
        ):
            pass


def test_a_node_ends_with_the_test_run_that_started_it(tmp_path: Path) -> None:
    command = [sys.executable, "-c", PARENT, str(tmp_path)]
    with subprocess.Popen(command, env=node_environment(), stdout=subprocess.PIPE, text=True) as parent:
        host, port = parent.stdout.readline().split(":")
        parent.kill()
    await_condition(lambda: is_free(host, int(port)))
    if sys.executable == getattr(sys, "_base_executable", None) or sys.platform != "win32":  # a launcher kills the tree
        await_condition(lambda: (tmp_path / "node.lock").read_text() == "{}\n")


def test_commands_find_a_node_by_its_data_folder(store_folder: Path) -> None:
    with running_node(data=store_folder) as node:
        KeyspaceCache(node.location, {}).set("one", 1)
        assert run("keyspace_count", "--location", store_folder).out.strip() == "1"
        node.kill()
        with running_node(listen=node.address):  # another node, and an empty one
            assert run("keyspace_count", "--location", store_folder).out.strip() == "1"


def test_a_node_reports_its_process() -> None:
    with running_node(http="127.0.0.1:0") as node:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(node.facts["http"].replace("/status", "/metrics")) as page:
            figures = dict(re.findall(r"^(process_\w+) (\S+)$", page.read().decode(), re.MULTILINE))
    assert float(figures["process_resident_memory_bytes"]) > 1_000_000
    assert float(figures["process_cpu_seconds_total"]) > 0
