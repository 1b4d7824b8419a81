"""In a new project, ``keyspace_cluster`` prints what the README shows."""

from __future__ import annotations

import re
import signal
import subprocess
import sys
from itertools import count
from pathlib import Path

import pytest

from django_keyspace._platform import IS_WINDOWS
from django_keyspace.management.output.live_table import HEADS
from django_keyspace.protocol.addresses import PORT_DEFAULT
from tests.doc_pages import blocks, read
from tests.project.site import Site

SHOWN = [block.text.splitlines() for block in blocks(read("README.md")) if block.language == "text"]


def with_default_ports(line: str) -> str:
    ports = count(PORT_DEFAULT)
    return re.sub(r"(?<=127\.0\.0\.1:)\d+", lambda _: str(next(ports)), line)


@pytest.mark.slow
@pytest.mark.node
@pytest.mark.skipif(IS_WINDOWS, reason="clusters do not run on Windows")
def test_the_printed_settings(tmp_path: Path) -> None:
    # The README adds this alias only after its section on nodes.
    site = Site(tmp_path, has_model=False, settings="del CACHES['records']; INSTALLED_APPS.remove('shop')")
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
