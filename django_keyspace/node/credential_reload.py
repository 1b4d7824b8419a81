"""Reloads secrets and certificates on SIGHUP."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Final

from django_keyspace.exceptions import ConfigurationError
from django_keyspace.node.config import NodeConfig
from django_keyspace.node.tls import ServerTls
from django_keyspace.protocol.shared_secret import read_secret

logger = logging.getLogger("django_keyspace.node")

CHECK_INTERVAL_S: Final = 6 * 3600.0
"""Interval between checks for expiring certificates."""


class CredentialReloader:
    """Holds a node's current secret and certificates.

    Arguments:
        config: names the files.
        tls: the node's certificates, None without TLS.

    Attributes:
        secret: the secret, or None.
        listeners: called with the secret after each reload.
    """

    def __init__(self, config: NodeConfig, tls: ServerTls | None) -> None:
        self._file = config.secret_file
        self._tls = tls
        self._watch: asyncio.TimerHandle | None = None
        self.secret = config.secret
        self.listeners: list[Callable[[bytes | None], None]] = []

    def reload(self) -> None:
        """Reload the files. An invalid file is logged and its old content stays in use. Open connections are not affected."""
        if self._file is not None:
            try:
                self.secret = read_secret(self._file)
                logger.info("Reloaded the secret from %s", self._file)
            except ConfigurationError as error:
                logger.error("Keeping the previous secret: %s", error)
        if self._tls is not None:
            self._tls.reload()
        for listener in self.listeners:
            listener(self.secret)
        self._warn()

    def start(self) -> None:
        """Start warning about certificates that expire soon."""
        self._warn()
        if self._tls is not None:
            self._watch = asyncio.get_running_loop().call_later(CHECK_INTERVAL_S, self.start)

    def stop(self) -> None:
        """Stop the warnings."""
        if self._watch is not None:
            self._watch.cancel()

    def warnings(self) -> list[str]:
        """Return warnings about certificates that expire soon."""
        return self._tls.warnings() if self._tls is not None else []

    def _warn(self) -> None:
        for warning in self.warnings():
            logger.warning("%s", warning)
