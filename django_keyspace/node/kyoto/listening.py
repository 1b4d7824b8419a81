"""The listeners for clients of Kyoto Tycoon and Tokyo Tyrant."""

import asyncio
import logging
from collections.abc import Callable
from typing import Any, Final

from django_keyspace.node.kyoto.connection import dialect_factory
from django_keyspace.node.kyoto.tycoon import tycoon
from django_keyspace.node.kyoto.tyrant import tyrant
from django_keyspace.node.server.server import Server

logger = logging.getLogger("django_keyspace.node")

_DIALECTS: Final[dict[str, Callable[..., Any]]] = {"kyoto": tycoon, "tyrant": tyrant}
"""The dialect of each command-line flag."""


async def listen_for_kyoto(server: Server) -> list[tuple[str, str]]:
    """Open the configured listeners. Returns their names and addresses.

    Raises:
        ConfigurationError: an address cannot be listened on.
    """
    config = server.config
    loop = asyncio.get_running_loop()
    listeners = []
    for flag, make_dialect in _DIALECTS.items():
        host_and_port: tuple[str, int] | None = getattr(config, flag)
        if host_and_port is None:
            continue
        address = await server.listen_for(dialect_factory(make_dialect, server, loop), host_and_port, f"--{flag}")
        # Only client certificates, which need a CA, can keep strangers off this port.
        if config.secret is not None and config.tls_ca is None:
            logger.warning(
                "The port %s (--%s) is not protected by the secret: its protocol has no authentication", address, flag
            )
        listeners.append((flag, f"{address}{' (TLS)' if config.tls_cert else ''}"))
    return listeners
