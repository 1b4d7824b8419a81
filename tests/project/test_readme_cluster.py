"""In a new project, the README's commands start a cluster, and print what it shows."""

import re
import signal
import subprocess
import sys
from contextlib import ExitStack
from itertools import count
from pathlib import Path

import pytest

from django_keyspace._platform import IS_WINDOWS
from django_keyspace.management.live_table import HEADS
from django_keyspace.node.process import free_ports
from django_keyspace.protocol.addresses import PORT_DEFAULT
from tests.project.site import Site
from tests.support.doc_pages import blocks, read

SHOWN = [block.text.splitlines() for block in blocks(read("README.md")) if block.language == "text"]


def with_default_ports(line: str) -> str:
    ports = count(PORT_DEFAULT)
    return re.sub(r"(?<=127\.0\.0\.1:)\d+", lambda _: str(next(ports)), line)


@pytest.mark.slow
@pytest.mark.node
@pytest.mark.skipif(IS_WINDOWS, reason="clusters do not run on Windows")
def test_the_printed_settings(tmp_path: Path) -> None:
    site = Site(tmp_path, has_model=False, settings="INSTALLED_APPS.remove('shop')")
    command = [sys.executable, "-u", "manage.py", "keyspace_cluster", "--port=0"]
    printed = []
    with subprocess.Popen(command, cwd=site.root, env=site.environment, stdout=subprocess.PIPE, text=True) as process:
        try:
            for line in process.stdout:
                if not line.startswith("CACHES"):
                    break
                printed.append(with_default_ports(line.rstrip()))
        finally:
            process.send_signal(signal.SIGTERM)
            process.communicate()
    assert printed and printed == [line for line in SHOWN[0] if line.startswith("CACHES")]


def test_the_columns_of_the_tables() -> None:
    heads = [tuple(line.split()) for lines in SHOWN for line in lines if line.startswith("node ")]
    assert heads == [HEADS, HEADS]


def member_arguments(members: list[tuple[str, int]]) -> list[str]:
    """Return the README's line with ``--peer`` for the first of these names and ports."""
    (line,) = (block.text for block in blocks(read("README.md")) if "--peer" in block.text)
    replacements = {}
    for position, (name, port) in enumerate(members):
        replacements[f"n{position + 1}"] = name
        replacements[str(PORT_DEFAULT + position)] = str(port)
    line = re.sub("|".join(replacements), lambda match: replacements[match.group()], line)
    return line.removeprefix("python").split()


@pytest.mark.slow
@pytest.mark.node
@pytest.mark.skipif(IS_WINDOWS, reason="clusters do not run on Windows")
def test_separate_nodes_replicate(tmp_path: Path) -> None:
    ports = free_ports(3)
    members = list(zip(("n1", "n2", "n3"), ports, strict=True))
    location = "keyspace://" + ",".join(f"127.0.0.1:{port}" for port in ports)
    alias = {"LOCATION": location, "OPTIONS": {"timeout_ms": 30_000}}  # leaves time for elections on a busy machine
    site = Site(tmp_path, has_model=False, settings=f"CACHES['default'] |= {alias}")
    visit = "from django.core.cache import cache; print(cache.incr('visits', default=0))"
    with ExitStack() as stack:
        nodes = []
        for first in range(3):
            command = [sys.executable, "-u", *member_arguments(members[first:] + members[:first])]
            node = subprocess.Popen(command, cwd=site.root, env=site.environment, stdout=subprocess.PIPE, text=True)
            nodes.append(stack.enter_context(node))
            stack.callback(node.kill)
        for node in nodes:
            assert any(line.lstrip().startswith("address") for line in node.stdout)
        assert site.shell(visit).splitlines()[0] == "1"
        nodes[0].kill()
        assert site.shell(visit).splitlines()[0] == "2"
