"""Connection options for etcd: certificates, login, timeout and quota."""

import os
import ssl
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from django_keyspace._utils.textfiles import read_text, without_comments
from django_keyspace.exceptions import ConfigurationError
from django_keyspace.protocol.certificates import why_unusable


@dataclass(frozen=True, slots=True)
class EtcdOptions:
    """How to reach etcd.

    Attributes:
        ca: file with the authorities that may have signed etcd's certificates (PEM); None for the system's.
        cert: file with this client's own certificate, for an etcd that asks for one.
        key: file with its key.
        user: a user of etcd; empty for none.
        password: the user's password.
        timeout_ms: how long a request may take.
        quota_bytes: etcd's quota, for members that do not report it.
        password_file: the file that ``password`` was read from; None if it came from elsewhere.
    """

    ca: str | None = None
    cert: str | None = None
    key: str | None = None
    user: str = ""
    password: str = field(default="", repr=False)
    timeout_ms: int = 5_000
    quota_bytes: int | None = None
    password_file: str | None = None

    def check(self, uses_tls: bool) -> None:
        """Check that the options are consistent, and that the files can be used.

        Arguments:
            uses_tls: whether the address begins with ``etcds://``.
        Raises:
            ConfigurationError: the options conflict, or a file is unusable.
        """
        if (self.ca or self.cert or self.key) and not uses_tls:
            raise ConfigurationError("Certificates for etcd need TLS: start --log with etcds://.")
        if bool(self.cert) != bool(self.key):
            raise ConfigurationError("--etcd-cert and --etcd-key must be given together.")
        if bool(self.user) != bool(self.password):
            raise ConfigurationError("--etcd-user and its password must be given together.")
        if self.timeout_ms < 1:
            raise ConfigurationError(f"The timeout for requests to etcd has to be positive, not {self.timeout_ms} ms.")
        if self.quota_bytes is not None and self.quota_bytes < 1:
            raise ConfigurationError("--etcd-quota-bytes must be positive. If etcd has no quota, leave the flag out.")
        if uses_tls:
            self.read_tls()

    def current_password(self) -> str:
        """Return the password that ``password_file`` holds now, or ``password`` if there is no file to read again.

        Raises:
            ConfigurationError: the file cannot be read, or holds no password.
        """
        path = self.password_file
        if path is None:
            return self.password
        if os.path.exists(path) and not os.path.isfile(path):  # a pipe can be read only once
            return self.password
        password = read_password(path)
        if not password:
            raise ConfigurationError(f"The file with the password for etcd {path} is empty.")
        return password

    def read_tls(self) -> ssl.SSLContext:
        """Build a TLS context from the current contents of the files.

        Raises:
            ConfigurationError: a file cannot be used.
        """
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.set_alpn_protocols(["h2"])
        if self.ca is None:
            context.load_default_certs()
        else:
            _load(partial(context.load_verify_locations, self.ca), ca=self.ca)
        if self.cert is not None:
            # The empty password keeps OpenSSL from prompting on the terminal.
            _load(partial(context.load_cert_chain, self.cert, self.key, password=""), cert=self.cert, key=self.key)
        return context


def read_password(path: str) -> str:
    """Return the password in a file. Raises :class:`ConfigurationError` if the file cannot be read."""
    text = read_text(path, "The file with the password for etcd")
    return without_comments(text.encode()).decode().strip()


def _load(load: Callable[[], None], **paths: str | None) -> None:
    """Call ``load``, which reads these files, turning its errors into :class:`ConfigurationError`."""
    try:
        load()
    except (OSError, ValueError) as error:
        names = ", ".join(filter(None, paths.values()))
        reason = why_unusable(error, **paths)
        raise ConfigurationError(f"The certificates for etcd cannot be used: {names}: {reason}.") from error
