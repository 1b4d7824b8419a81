"""Describes the client's process to a node, so that operators see who is connected."""

import os
import socket
from functools import lru_cache


def process_name() -> str:
    """Return the host name and the id of this process."""
    return f"{_host()}:{os.getpid()}"


def site_name() -> str:
    """Return the settings module named in the environment, or an empty string."""
    return os.environ.get("DJANGO_SETTINGS_MODULE", "")


@lru_cache(maxsize=1)
def _host() -> str:
    return socket.gethostname()
