"""A PostgreSQL server of a test's own."""

import shutil
import signal
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.support.waiting import await_condition


def _programs() -> Path:
    """Return the folder of the server's programs, which Debian keeps out of PATH."""
    found = shutil.which("initdb") or max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)
    if found is None:
        pytest.skip("needs PostgreSQL")
    return Path(found).resolve().parent


@contextmanager
def running_postgresql() -> Iterator[int]:
    """Yield the port on 127.0.0.1 of a new server, whose user ``postgres`` needs no password."""
    psycopg, programs = pytest.importorskip("psycopg"), _programs()
    with tempfile.TemporaryDirectory(prefix="keyspace-postgresql-") as folder:  # tmp_path is closed to other users
        options: dict[str, Any] = {"cwd": folder, "stdout": subprocess.DEVNULL}
        if Path(folder).stat().st_uid == 0:  # the server refuses to run as root
            shutil.chown(folder, "nobody")
            options |= {"user": "nobody", "extra_groups": []}
        setup = ["--auth=trust", "--username=postgres", "--encoding=UTF8", "--no-locale", "--no-sync"]
        subprocess.run([programs / "initdb", *setup, "data"], check=True, **options)
        with socket.create_server(("127.0.0.1", 0)) as probe:
            port = probe.getsockname()[1]
        command = [programs / "postgres", "-D", "data", "-F", "-h", "127.0.0.1", "-p", str(port), "-k", ""]

        def is_ready() -> bool:
            assert server.poll() is None, "PostgreSQL has exited"
            try:
                psycopg.connect(host="127.0.0.1", port=port, user="postgres").close()
            except psycopg.OperationalError:
                return False
            return True

        with subprocess.Popen(command, **options) as server:
            try:
                await_condition(is_ready)
                yield port
            finally:
                server.send_signal(signal.SIGINT)  # unlike SIGTERM, this does not wait for clients
