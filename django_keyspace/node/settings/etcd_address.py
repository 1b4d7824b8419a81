"""Parses the address of a log in etcd, such as ``etcd://10.0.0.1:2379,10.0.0.2:2379/shop``."""

import re
from dataclasses import dataclass
from typing import Final

from django_keyspace._utils.quoting import shown
from django_keyspace.exceptions import ConfigurationError
from django_keyspace.protocol.addresses import Endpoint, parse_address, split_url, tidy_url

SCHEMES: Final = ("etcd", "etcds")
PORT_DEFAULT: Final = 2379
_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,63}")


@dataclass(frozen=True, slots=True)
class EtcdAddress:
    """The address of a log in etcd.

    Attributes:
        endpoints: some or all members of etcd.
        name: distinguishes the logs that share an etcd.
        uses_tls: whether the scheme is ``etcds``.
    """

    endpoints: tuple[Endpoint, ...]
    name: str
    uses_tls: bool = False

    def __str__(self) -> str:
        return f"{SCHEMES[self.uses_tls]}://{','.join(map(str, self.endpoints))}/{self.name}"


def parse_etcd_address(text: str) -> EtcdAddress:
    """Return the parts of ``etcd://HOST:PORT,HOST:PORT/NAME``, or of the same with ``etcds://`` for TLS.

    Arguments:
        text: the address. Port 2379 may be left out.
    Raises:
        ConfigurationError: the text is not a valid address.
    """
    text = tidy_url(text)
    try:
        parts = split_url(text)
        if parts.scheme not in SCHEMES:
            raise ConfigurationError("it must start with etcd://, or etcds:// for TLS")
        if "@" in parts.netloc:
            raise ConfigurationError("pass the user and password with --etcd-user and --etcd-password-file")
        if parts.query or parts.fragment:
            raise ConfigurationError("nothing may follow the name")
        endpoints = tuple(_parse_endpoint(part) for part in parts.netloc.split(","))
        if len(set(endpoints)) != len(endpoints):
            raise ConfigurationError("it lists an address twice")
        name = parts.path.strip("/")
        if not _NAME.fullmatch(name):
            raise ConfigurationError(
                f"{shown(name, 80)} is not a valid log name; use 1 to 64 letters, digits, '_', '.' or '-'"
                if name
                else "the log's name is missing after the addresses"
            )
    except ValueError as error:  # includes ConfigurationError
        raise ConfigurationError(
            f"The address {shown(text)} of a log in etcd cannot be used: {error}. "
            f"Example: etcd://10.0.0.1:{PORT_DEFAULT},10.0.0.2:{PORT_DEFAULT}/shop."
        ) from None
    return EtcdAddress(endpoints, name, uses_tls=parts.scheme == "etcds")


def _parse_endpoint(text: str) -> Endpoint:
    """Parse ``HOST`` or ``HOST:PORT``. The colons inside the brackets of an IPv6 address do not count as a port."""
    has_port = ":" in text.rpartition("]")[2]
    return parse_address(text if has_port or not text else f"{text}:{PORT_DEFAULT}")
