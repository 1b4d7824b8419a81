"""Reloads secrets and certificates on SIGHUP, and certificates also when their files change."""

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

POLL_INTERVAL_S: Final = 5.0
"""Interval between checks for changed certificate files. A change is loaded at the second check that sees it."""
WARN_INTERVAL_S: Final = 6 * 3600.0
"""Interval between warnings about expiring certificates."""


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
        self._warn_at_s = 0.0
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
        self._announce()

    def start(self) -> None:
        """Start watching the certificates for changes and expiry."""
        if self._tls is None:
            return
        loop = asyncio.get_running_loop()
        self._watch = loop.call_later(POLL_INTERVAL_S, self.start)
        if self._tls.reload_if_changed():
            self._announce()
        elif loop.time() >= self._warn_at_s:
            self._warn_at_s = loop.time() + WARN_INTERVAL_S
            self._warn()

    def stop(self) -> None:
        """Stop watching."""
        if self._watch is not None:
            self._watch.cancel()

    def warnings(self) -> list[str]:
        """Return warnings about certificates that expire soon."""
        return self._tls.warnings() if self._tls is not None else []

    def _announce(self) -> None:
        for listener in self.listeners:
            listener(self.secret)
        self._warn()

    def _warn(self) -> None:
        for warning in self.warnings():
            logger.warning("%s", warning)
