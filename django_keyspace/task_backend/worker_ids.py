"""The ids in ``TaskResult.worker_ids``, which name a host and a process: ``host:pid:random``."""

import os
import re
import secrets
import socket
from typing import Final

_HOST_MAX: Final = 48
"""This keeps an id within the 64 characters that other backends allow."""
_ID: Final = re.compile(r"(?P<host>.*):(?P<pid>\d+):\w+")


def new_worker_id() -> str:
    """Return an id for this process. Its random part tells apart containers that have the same name and process id."""
    return f"{socket.gethostname()[:_HOST_MAX]}:{os.getpid()}:{secrets.token_hex(3)}"


def host_and_pid(worker_id: str) -> tuple[str, int] | tuple[None, None]:
    """Return the process that an id names. The ids of 0.20.0 name none."""
    match = _ID.fullmatch(worker_id)
    if match is None:
        return None, None
    return match["host"], int(match["pid"])
