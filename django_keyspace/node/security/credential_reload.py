"""Reloads secrets and certificates on SIGHUP, and certificates also when their files change."""

import asyncio
import logging
import os
from collections.abc import Callable
from dataclasses import replace
from typing import Final

from django_keyspace.exceptions import ConfigurationError
from django_keyspace.node.security.tls import ServerTls, content_of
from django_keyspace.node.settings.config import NodeConfig
from django_keyspace.protocol.certificates import validity_of
from django_keyspace.protocol.shared_secret import check_private, find_secret, read_secret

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
        self._secret_file = config.secret_file
        self._is_regular_file = os.path.isfile(self._secret_file or "")  # a pipe can be read only once
        self._etcd = config.etcd
        self._etcd_contents: list[bytes | None] = []
        self._etcd_refusal: str | None = None  # why files with those contents cannot be loaded
        self._load_changed_etcd_files()
        self._tls = tls
        self._poll_timer: asyncio.TimerHandle | None = None
        self._warn_at_s = 0.0
        self.secret = config.secret
        self.listeners: list[Callable[[bytes | None], None]] = []

    def reload(self) -> None:
        """Reload the files. An invalid file is logged and its old content stays in use. Open connections are not affected."""
        if self._secret_file is not None:
            try:
                self.secret = read_secret(self._secret_file)
                logger.info("Reloaded the secret from %s", self._secret_file)
            except ConfigurationError as error:
                logger.error("Keeping the previous secret: %s", error)
        if self._tls is not None:
            self._tls.reload()
        self._notify_listeners()

    def start(self) -> None:
        """Load changed certificates, or warn of expiring ones. This repeats on a timer until :meth:`stop`."""
        if self._tls is None:
            return
        loop = asyncio.get_running_loop()
        self._poll_timer = loop.call_later(POLL_INTERVAL_S, self.start)
        if self._tls.reload_if_changed():
            self._notify_listeners()
        elif loop.time() >= self._warn_at_s:
            self._warn_at_s = loop.time() + WARN_INTERVAL_S
            self._log_warnings()

    def stop(self) -> None:
        """Stop watching."""
        if self._poll_timer is not None:
            self._poll_timer.cancel()

    def warnings(self) -> list[str]:
        """Return warnings about the secret and the certificates: what would fail a later connection or the next start."""
        warnings = self._tls.warnings() if self._tls is not None else []
        if secret_warning := self._secret_file_warning():
            warnings.append(secret_warning)
        return warnings + self._etcd_file_warnings()

    def _etcd_file_warnings(self) -> list[str]:
        etcd = self._etcd
        self._load_changed_etcd_files()
        if self._etcd_refusal is not None:
            return [f"A restart would fail. {self._etcd_refusal} Restore the files."]
        if etcd.cert is None:
            return []
        endings = [validity.ending() for validity in validity_of(etcd.cert)]
        return [f"A certificate in {etcd.cert} {when}. Replace the file." for when in endings if when]

    def _load_changed_etcd_files(self) -> None:
        """Test whether the TLS files for etcd can be loaded, and keep the error, if any, in ``_etcd_refusal``.

        Unchanged files are not tested again, because loading a bundle of CAs holds up the event loop for 100 ms.
        """
        etcd = self._etcd
        contents = [content_of(path) for path in (etcd.ca, etcd.cert, etcd.key) if path]
        if contents == self._etcd_contents:
            return
        self._etcd_contents = contents
        self._etcd_refusal = None
        try:
            # Without --etcd-ca, this would load the system's bundle, so the client certificate takes its place.
            replace(etcd, ca=etcd.ca or etcd.cert).read_tls()
        except ConfigurationError as error:
            self._etcd_refusal = str(error)

    def _secret_file_warning(self) -> str | None:
        """Return a warning if a restart would refuse the secret file, or would find another secret in it."""
        if self._secret_file is None or not self._is_regular_file:
            return None
        try:
            secret_in_file = _secret_at_restart(self._secret_file)
        except ConfigurationError as error:
            return f"A restart would fail. {error}"
        if secret_in_file == self.secret:
            return None
        return (
            f"The secret file {self._secret_file} has changed, so a restart would change the secret. "
            "Send the node SIGHUP to load it, or restore the file."
        )

    def _notify_listeners(self) -> None:
        for listener in self.listeners:
            listener(self.secret)
        self._log_warnings()

    def _log_warnings(self) -> None:
        for warning in self.warnings():
            logger.warning("%s", warning)


def _secret_at_restart(path: str) -> bytes:
    """Return the secret that a restart would load. Raises :class:`ConfigurationError` if it would refuse the file."""
    if not os.path.isfile(path):
        raise ConfigurationError(f"The node cannot find its secret file {path}. Restore it.")
    check_private(path, "The secret file")
    try:
        secret = read_secret(path)
    except ConfigurationError:
        # That error has the length of the file's content, and the status reveals nothing about a secret.
        raise ConfigurationError(f"The secret file {path} holds no valid secret. Restore it.") from None
    find_secret(path, os.environ)  # raises if the environment has another secret
    return secret
