"""A real Redis and a real memcached to import from."""

import shutil
import socket
import subprocess
import time
from collections.abc import Iterator

import pytest

from django_keyspace.node.process import free_ports


@pytest.fixture(scope="module")
def servers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, int]]:
    """The ports of a Redis and a memcached of our own, as far as they are installed."""
    ports, running = {}, []
    folder = str(tmp_path_factory.mktemp("servers"))
    commands = {
        "redis-server": ["--port", "{port}", "--bind", "127.0.0.1", "--save", "", "--dir", folder],
        "memcached": ["-p", "{port}", "-l", "127.0.0.1", "-u", "nobody"],
    }
    for name, words in commands.items():
        if shutil.which(name) is None:
            continue
        (ports[name],) = free_ports(1)
        command = [name, *(word.format(port=ports[name]) for word in words)]
        running.append(subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL))
    for port in ports.values():
        await_listening(port)
    yield ports
    for process in running:
        process.terminate()
        process.wait()


def await_listening(port: int) -> None:
    until_s = time.monotonic() + 20
    while True:
        try:
            socket.create_connection(("127.0.0.1", port), 1).close()
            return
        except OSError:
            if time.monotonic() > until_s:
                raise
            time.sleep(0.02)
