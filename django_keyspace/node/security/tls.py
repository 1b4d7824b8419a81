"""The TLS side of a node: its certificate, and the authorities whose certificates it accepts.

The handshake itself is in ``protocol/shared_secret.py``, which clients share.
"""

import contextlib
import logging
import ssl
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

from django_keyspace._utils.rate_limited_log import RateLimitedLog
from django_keyspace.exceptions import ConfigurationError
from django_keyspace.protocol.certificates import (
    Validity,
    authorities_of,
    certificates_of,
    checksum_of,
    issuers_of,
    set_policy,
    validity_of,
    why_unusable,
)
from django_keyspace.protocol.shared_secret import check_private_key

logger = logging.getLogger("django_keyspace.node")

_HOST_MISMATCH_CODES: Final = (62, 64)
"""OpenSSL's codes for a certificate that lacks a host's name, and for one that lacks its IP address."""
_NO_PROMPT: Final = ""
"""Without a password, OpenSSL would prompt for a key's passphrase on the terminal, and block a running node."""


@dataclass(frozen=True, slots=True)
class _Contexts:
    """The TLS contexts for new connections.

    Attributes:
        accepting: for connections to this node.
        dialling: for connections of this node to others; None before :meth:`ServerTls.meet_peers`.
        contents: what the files held just before they were loaded.
        needed: the path and validity of the node's own certificates, and of the CAs that it is known to need.
        for_clients: the same for each CA that clients may depend on.
        checksums: the checksum of each file of certificates, by its path.
    """

    accepting: ssl.SSLContext
    dialling: ssl.SSLContext | None
    contents: list[bytes | None]
    needed: list[tuple[str, Validity]]
    for_clients: list[tuple[str, Validity]]
    checksums: dict[str, str]

    def in_use(self) -> list[tuple[str, Validity]]:
        """Return the path and validity of each certificate whose end would fail a connection that works now."""
        # The node cannot know the CAs of all its clients, but none of them gets in with an expired one.
        now_s = _now_s()
        current = [(path, validity) for path, validity in self.for_clients if validity.end_s > now_s]
        return list(dict.fromkeys(self.needed + current))

    def try_handshake(self, host: str | None = None) -> None:
        """Run a handshake in memory, as if two nodes with these files connected. Raises :class:`ssl.SSLError` if it fails.

        The certificate must also be valid for ``host``, if that is given. Does nothing on a node that dials no others.
        """
        if self.dialling is None:
            return
        to_server = ssl.MemoryBIO()
        to_client = ssl.MemoryBIO()
        self.dialling.check_hostname = host is not None
        try:
            client = self.dialling.wrap_bio(to_client, to_server, server_hostname=host)
        finally:
            self.dialling.check_hostname = True
        server = self.accepting.wrap_bio(to_server, to_client, server_side=True)
        # The sides take turns, each until it needs the other's data. Two rounds are not always enough.
        for side in (client, server) * 3:  # the server may ask for a second hello
            with contextlib.suppress(ssl.SSLWantReadError):
                side.do_handshake()

    def is_valid_for(self, host: str) -> bool:
        """Return whether a node that connects to ``host`` would accept the certificate."""
        try:
            self.try_handshake(host)
        except ssl.SSLError, ValueError:
            return False
        return True


class _ListenerContext(ssl.SSLContext):
    """Gives each connection the newest context, since a listener of asyncio keeps its first.

    An ``sni_callback`` could do that too, but Python then prints a traceback for each server name that is not ASCII. It
    would also keep the first context's session tickets valid, which outlive a removed CA.
    """

    newest: Callable[[], ssl.SSLContext]

    def wrap_bio(self, *arguments: Any, **options: Any) -> ssl.SSLObject:
        """Start a connection's TLS with the newest context."""
        return self.newest().wrap_bio(*arguments, **options)


class ServerTls:
    """The TLS side of a node: TLS 1.3 only.

    Arguments:
        cert: file with the certificate and its chain.
        key: file with its key.
        ca: file with the authorities whose certificates clients must present; None if clients need none.
    Raises:
        ConfigurationError: a file cannot be used.

    Attributes:
        context: for listeners. Each connection gets the files as they were last read.
        is_alone: returns whether this member of a cluster is known to be the only one.
    """

    def __init__(self, cert: str, key: str, ca: str | None) -> None:
        self._cert = cert
        self._key = key
        self._ca = ca
        # meet_peers() sets these four, on a node that connects to other nodes.
        self._peer_ca: str | None = None
        self._host: str | None = None
        self._named_host_at_start = False
        self._has_peer_links = False
        self.is_alone: Callable[[], bool] = lambda: False
        # What the files held at the last call of reload_if_changed().
        self._polled_contents: list[bytes | None] = []
        self._reload_error: str | None = None  # why the files in _polled_contents were not loaded
        # The contexts that verify_chain() has last accepted, so that it does not test them again.
        self._verified_contexts: _Contexts | None = None
        self._log = RateLimitedLog(logger, 600)
        self._loaded = self._load_contexts()
        # A listener keeps its context for good, so this one passes each connection on to the latest.
        self.context = _ListenerContext(ssl.PROTOCOL_TLS_SERVER)
        self.context.newest = lambda: self._loaded.accepting

    @property
    def dialling(self) -> ssl.SSLContext | None:
        """The context for connections that this node opens to others; None before :meth:`meet_peers`."""
        return self._loaded.dialling

    @property
    def checksums(self) -> dict[str, str]:
        """The checksum of the certificates that were loaded from each file, by its path."""
        return self._loaded.checksums

    def meet_peers(self, ca: str | None, host: str | None = None) -> None:
        """Enable mutual TLS for links between nodes. Call it before anything listens.

        Arguments:
            ca: file with the authorities of the nodes' certificates; None for those of clients, or the system's.
            host: the host that this node advertises, which a renewed certificate must still name.
        """
        self._peer_ca = ca
        self._host = host
        self._has_peer_links = True
        self._loaded = self._load_contexts()
        self._named_host_at_start = host is not None and self._loaded.is_valid_for(host)

    def reload(self) -> bool:
        """Reload all files for new connections. If that fails, logs the reason and returns False."""
        try:
            self._loaded = self._load_contexts(password=_NO_PROMPT)
        except ConfigurationError as error:
            logger.error("Keeping the previous certificate: %s", error)
            return False
        logger.info("Reloaded the certificate from %s", self._cert)
        return True

    def reload_if_changed(self) -> bool:
        """Load the certificate files if they have changed, and return whether that happened. This is called on a timer.

        The files must be the same as at the previous call, because half of a chain or a bundle can look valid. Files
        that clients or other nodes would refuse are not loaded: the reason is logged, and kept for :meth:`warnings`.
        """
        previous_contents = self._polled_contents
        self._reload_error = None
        self._polled_contents = self._read_files()
        # The files are either still changing, or loaded already.
        if self._polled_contents != previous_contents or self._polled_contents == self._loaded.contents:
            return False
        try:
            self._require_valid_dates()
            renewed = self._load_contexts(password=_NO_PROMPT)
            # The only member of a cluster needs no other node to accept its certificate, unless it has --tls-peer-ca.
            if self._needs_trust():
                self._require_trusted(renewed)
            self._require_host(renewed)
            self._loaded = renewed
        except ConfigurationError as error:
            self._reload_error = str(error)
            self._log.log(logging.ERROR, (str(error),), f"Keeping the previous certificate: {error}")
            return False
        logger.info("Reloaded the certificate from %s", self._cert)
        return True

    def _read_files(self) -> list[bytes | None]:
        return [content_of(path) for path in (self._cert, self._key, self._ca, self._peer_ca) if path]

    def _load_contexts(self, password: str | None = None) -> _Contexts:
        """Build new TLS contexts from the files, without putting them to use.

        The context ``accepting`` is for incoming connections, from clients and from other nodes. The context
        ``dialling`` is for connections to other nodes, and exists only after :meth:`meet_peers`. Other nodes are
        verified with ``--tls-peer-ca``, or else with the clients' ``--tls-ca``, or else with the system's CAs.

        Arguments:
            password: the key's passphrase. With None, OpenSSL prompts for it if the key has one.
        Raises:
            ConfigurationError: a file cannot be used.
        """
        # Read first, so that a change during the loading still counts as a change at the next check.
        contents = self._read_files()
        accepting = _context(ssl.PROTOCOL_TLS_SERVER)
        if self._ca is not None:
            _trust(accepting, self._ca)
            accepting.verify_mode = ssl.CERT_REQUIRED
        dialling = None
        if self._has_peer_links:
            dialling = _context(ssl.PROTOCOL_TLS_CLIENT)
            node_authorities = self._peer_ca or self._ca
            if node_authorities is not None:
                _trust(dialling, node_authorities)
            else:
                dialling.load_default_certs(ssl.Purpose.SERVER_AUTH)
            # Other nodes also connect to this one, so that context must trust their CAs too. It has --tls-ca already.
            if self._peer_ca is not None:
                _trust(accepting, self._peer_ca)
            elif self._ca is None:
                accepting.load_default_certs(ssl.Purpose.CLIENT_AUTH)
            if self._ca is None:
                # Clients need no certificate. Nodes do, and ``node/cluster/peers.py`` enforces that.
                accepting.verify_mode = ssl.CERT_OPTIONAL
        for context in filter(None, (accepting, dialling)):
            self._load_own_certificate(context, password)
        files = dict.fromkeys(filter(None, (self._cert, self._ca, self._peer_ca)))
        checksums = {path: checksum_of(path) for path in files}
        for_clients = [(self._ca, authority.validity) for authority in authorities_of(self._ca)] if self._ca else []
        return _Contexts(accepting, dialling, contents, self._needed_certificates(), for_clients, checksums)

    def _needed_certificates(self) -> list[tuple[str, Validity]]:
        """Return the path and validity of the node's own certificates, and of the CAs that they lead to.

        Only these need warnings about their expiry. A bundle may hold many CAs that nothing uses.
        """
        chain = certificates_of(self._cert)
        certificates = [(self._cert, certificate.validity) for certificate in chain]
        for path in filter(None, (self._ca, self._peer_ca)):
            authorities = certificates_of(path)
            needed = issuers_of(chain, authorities)
            if authorities:
                # Whichever CAs of the file are in use, none works after the last has ended.
                needed.append(max(authorities, key=lambda authority: authority.validity.end_s))
            certificates += [(path, authority.validity) for authority in needed]
        return certificates

    def _load_own_certificate(self, context: ssl.SSLContext, password: str | None) -> None:
        try:
            context.load_cert_chain(self._cert, self._key, password)
        except (OSError, ValueError) as error:
            why = why_unusable(error, cert=self._cert, key=self._key)
            raise ConfigurationError(
                f"The certificate {self._cert} with the key {self._key} cannot be used: {why}."
            ) from error

    # --- Validity -----------------------------------------------------------------------------------------------------

    @property
    def ends_in_s(self) -> float | None:
        """Seconds until the first of the certificates in use expires; negative afterwards, None if unknown."""
        ends = [validity.end_s for _, validity in self._loaded.in_use()]
        return min(ends) - _now_s() if ends else None

    def endings(self) -> list[str]:
        """Return a warning for each certificate in use that needs renewing."""
        return [
            f"A certificate in {path} {when}. Replace the file. If you already have, see the node's log."
            for path, validity in self._loaded.in_use()
            if (when := validity.ending())
        ]

    def warnings(self) -> list[str]:
        """Return warnings about what would fail a later connection or the next start."""
        warnings = self.endings()
        try:
            if self._needs_trust():
                self.verify_chain()
        except ConfigurationError as error:
            warnings.append(str(error))
        if file_warning := self._file_warning():
            warnings.append(file_warning)
        return warnings

    def verify_chain(self) -> None:
        """Raise :class:`ConfigurationError` if other nodes would refuse the loaded certificate.

        A start and SIGHUP load even such a certificate.
        """
        if self._verified_contexts is not self._loaded:
            # With a host, the handshake leaves check_hostname on. Another thread may be dialling with this context.
            self._require_trusted(self._loaded, self._host)
            self._verified_contexts = self._loaded

    def _needs_trust(self) -> bool:
        """Return whether other nodes must accept the certificate. A lone node that names their CAs expects some."""
        return self._peer_ca is not None or not self.is_alone()

    def _file_warning(self) -> str | None:
        """Return a warning if a restart would refuse the files, or would not find the loaded certificates in them."""
        try:
            if not Path(self._key).is_fifo():  # opening a pipe again would block
                check_private_key(self._key)
        except (ConfigurationError, OSError) as error:
            return f"A restart would fail. {error}"
        contents = self._read_files()
        if contents == self._loaded.contents:
            return None
        # reload_if_changed() has already tried these very files.
        if contents == self._polled_contents and self._reload_error is not None:
            return f"The changed certificate files were not loaded. {self._reload_error} Correct them before the node restarts."
        return "The certificate files have changed, and are not loaded yet. Check again in ten seconds."

    def _require_valid_dates(self) -> None:
        """Raise :class:`ConfigurationError` if clients would refuse the certificate in the file because of its dates."""
        for begin_s, end_s in validity_of(self._cert)[:1]:
            if not begin_s <= _now_s() < end_s:
                raise ConfigurationError(
                    f"The certificate {self._cert} has expired or is not valid yet. Check its dates and this host's clock."
                )

    def _require_trusted(self, contexts: _Contexts, host: str | None = None) -> None:
        """Raise :class:`ConfigurationError` if two nodes that both use ``contexts`` could not connect to each other.

        That is tested because all nodes may get the same files at once. If ``host`` is given, the certificate must also
        be valid for it, unless the certificate with which the node started was not.
        """
        try:
            contexts.try_handshake(host)
        except ssl.SSLCertVerificationError as error:
            if error.verify_code in _HOST_MISMATCH_CODES and not self._named_host_at_start:
                return  # the chain is verified first, and other nodes reach this one by another name
            raise ConfigurationError(
                f"Other nodes would refuse the certificate {self._cert}: {error.verify_message}. "
                "It needs its whole chain, a CA that is in --tls-peer-ca, the advertised host in its subjectAltName, "
                "and the key usages serverAuth and clientAuth."
            ) from error
        except (ssl.SSLError, ValueError) as error:
            raise ConfigurationError(f"The certificate {self._cert} cannot be used: {why_unusable(error)}.") from error

    def _require_host(self, contexts: _Contexts) -> None:
        """Raise :class:`ConfigurationError` if a renewed certificate no longer names the advertised host."""
        # If the loaded certificate lacks the name too, this node is reached by another one.
        if self._host and not contexts.is_valid_for(self._host) and self._loaded.is_valid_for(self._host):
            raise ConfigurationError(
                f"Other nodes would refuse the certificate {self._cert}: it is not valid for {self._host}, which this "
                "node advertises. Add that host to its subjectAltName, or send SIGHUP to load it anyway."
            )


def content_of(path: str) -> bytes | None:
    """Return the content of a file, or None if it cannot be read."""
    try:
        return Path(path).read_bytes() if Path(path).is_file() else None  # a pipe can be read only once
    except OSError:
        return None


def _context(protocol: int) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    set_policy(context)
    return context


def _trust(context: ssl.SSLContext, ca: str) -> None:
    try:
        context.load_verify_locations(ca)
    except (OSError, ValueError) as error:
        raise ConfigurationError(f"The authorities in {ca} cannot be used: {why_unusable(error, ca=ca)}.") from error


def _now_s() -> float:
    return datetime.now(UTC).timestamp()
