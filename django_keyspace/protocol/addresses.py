"""Parses the addresses of nodes in ``LOCATION``, in a node's flags and in clients' arguments."""

import ipaddress
import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final, NamedTuple
from urllib.parse import SplitResult, parse_qs, unquote, urlsplit

from django_keyspace._utils.quoting import shown
from django_keyspace.exceptions import ConfigurationError
from django_keyspace.operations import DATABASES_DEFAULT

SCHEMES: Final = ("keyspace", "keyspaces", "keyspace+unix")
KYOTO_PORT_DEFAULT: Final = 1978
PORT_DEFAULT: Final = 7080
SOCKET_FILE: Final = "node.sock"
"""The Unix socket in a node's data folder."""

_HOST: Final = re.compile(r"[A-Za-z0-9_.-]+")
_IPV6: Final = re.compile(r"[0-9A-Fa-f:.]+(%\w+)?")
_COMMA: Final = re.compile(r"\s*,\s*")
_SEPARATOR: Final = re.compile(r"\s*[,;]\s*")
_PORT_AT_END: Final = re.compile(r":\d+$", re.ASCII)


class Endpoint(NamedTuple):
    """The address of a node: host and port, or the path of a Unix socket.

    Attributes:
        host: name or address; empty for a Unix socket.
        port: TCP port; 0 for a Unix socket.
        path: the Unix socket; empty for TCP.
    """

    host: str = ""
    port: int = 0
    path: str = ""

    def __str__(self) -> str:
        if self.path:
            return self.path
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


@dataclass(frozen=True, slots=True)
class Location:
    """A parsed ``LOCATION``: the nodes, which database of theirs, and whether they use TLS."""

    endpoints: tuple[Endpoint, ...]
    database: int
    uses_tls: bool = False


def is_remote(location: str) -> bool:
    """Return whether a ``LOCATION`` names nodes, not a folder. Case and spaces around it do not matter."""
    scheme, separator, _ = location.strip().partition("://")
    return bool(separator) and scheme.lower() in SCHEMES


def tidy_url(location: str) -> str:
    """Normalize a node URL: lowercase its scheme, and remove spaces around it and between addresses."""
    scheme, mark, rest = location.strip().partition("://")
    return f"{scheme.lower()}{mark}{_COMMA.sub(',', rest)}"


def parse_address(text: str, *, least_port: int = 1) -> Endpoint:
    """Return the host and port of ``host:port``, ``host`` or ``[ipv6]:port``.

    Arguments:
        text: the address. Without a port, it is 7080.
        least_port: 0 if port 0 may stand for a free one.
    Raises:
        ConfigurationError: the text is none of these, or its port is out of range.
    """
    text = text.strip()
    if "@" in text:
        raise ConfigurationError(
            "it must not contain a user name or password; set KEYSPACE_SECRET_FILE or the secret option"
        )
    # An IPv6 address is in brackets, because it has colons of its own.
    if text.startswith("["):
        host, bracket, after_host = text[1:].partition("]")
        is_ipv6 = ":" in host and bool(_IPV6.fullmatch(host))
        has_valid_end = bool(bracket) and (not after_host or after_host.startswith(":"))
        is_valid = is_ipv6 and has_valid_end
        port_text = after_host[1:]
    else:
        host, after_host, port_text = text.partition(":")
        is_valid = bool(_HOST.fullmatch(host))
    if not is_valid:
        hint = ": put an IPv6 address in brackets, such as [::1]:7080" if text.count(":") > 1 else ""
        raise ConfigurationError(f"{shown(text, 80)} is not HOST:PORT{hint}")
    if not after_host:
        return Endpoint(host, PORT_DEFAULT)
    if not _is_number(port_text, digits_max=8) or not least_port <= int(port_text) <= 65_535:
        raise ConfigurationError(
            f"{shown(text, 80)} is not HOST:PORT: {shown(port_text, 40)} is not a valid port ({least_port} to 65535)"
        )
    return Endpoint(host, int(port_text))


def _is_number(text: str, *, digits_max: int) -> bool:
    """Return whether a text is a short number. ``isdigit`` alone also accepts digits that ``int`` cannot read."""
    return text.isascii() and text.isdigit() and len(text) <= digits_max


def parse_addresses(text: str) -> tuple[Endpoint, ...] | None:
    """Parse ``host:port,host:port``, as other cache backends accept it. Returns None for any other text.

    Each address must have a port or be an IP address. Otherwise the text could be the name of a folder.
    """
    endpoints = []
    for part in _SEPARATOR.split(text.strip()):
        if not _PORT_AT_END.search(part) and not _is_ip(part):
            return None
        try:
            endpoints.append(parse_address(part))
        except ConfigurationError:
            return None
    return tuple(endpoints)


def _is_ip(text: str) -> bool:
    try:
        return bool(ipaddress.ip_address(text.strip("[]")))
    except ValueError:
        return False


def split_url(url: str) -> SplitResult:
    """Like ``urlsplit``, whose recent versions refuse a list of hosts if one of them is an IPv6 address."""
    match = re.fullmatch(r"([^/]+//)([^/?#]*)(.*)", url)
    if match is None:
        return urlsplit(url)
    start, hosts, rest = match.groups()
    if "," not in hosts or "[" not in hosts:
        return urlsplit(url)
    with_placeholder = urlsplit(f"{start}hosts{rest}")
    return with_placeholder._replace(netloc=hosts)


def parse_location(location: str) -> Location:
    """Parse ``keyspace://host:port,host:port/db``, ``keyspaces://...`` or ``keyspace+unix:///node.sock?database=db``.

    Arguments:
        location: the URL. Port 7080 and database 0 may be left out.
    Returns:
        The nodes, the database, and whether TLS is used.
    Raises:
        ConfigurationError: it is not such a URL.
    """
    location = tidy_url(location)
    if location.count("://") > 1:
        raise _several_urls(location)
    try:
        parts = split_url(location)
    except ValueError as error:
        raise _bad_location(location, str(error)) from None
    if parts.scheme == "keyspace+unix":
        return _parse_unix(location, parts.netloc, parts.path, parts.query)
    if parts.scheme not in SCHEMES:
        raise _bad_location(location, f"the scheme must be one of {', '.join(SCHEMES)}")
    if parts.query or parts.fragment:
        raise _bad_location(location, "nothing may follow the database; options belong in OPTIONS")
    try:
        endpoints = tuple(parse_address(text) for text in parts.netloc.split(","))
    except ConfigurationError as error:
        raise _bad_location(location, str(error)) from None
    if len(set(endpoints)) != len(endpoints):
        raise _bad_location(location, "an address appears twice")
    database = _parse_database(location, parts.path.strip("/") or "0")
    return Location(endpoints, database, uses_tls=parts.scheme == "keyspaces")


def _parse_unix(location: str, netloc: str, path: str, query: str) -> Location:
    """Parse the parts of a ``keyspace+unix`` URL. If it names several databases, the last one counts."""
    options = parse_qs(query, keep_blank_values=True)
    (database,) = options.pop("database", ["0"])[-1:]
    if netloc or not path.startswith("/") or options:
        raise _bad_location(location, "it must have the form keyspace+unix:///path/of/node.sock?database=0")
    return Location((Endpoint(path=unquote(path)),), _parse_database(location, database))


def _parse_database(location: str, text: str) -> int:
    if not _is_number(text, digits_max=5):
        raise _bad_location(
            location,
            f"the database {shown(text, 40)} is not a number; by default they are 0 to {DATABASES_DEFAULT - 1}",
        )
    return int(text)


def _several_urls(location: str) -> ConfigurationError:
    scheme = "keyspaces" if location.startswith("keyspaces:") else "keyspace"
    addresses = ",".join(f"HOST{number}:{PORT_DEFAULT}" for number in (1, 2, 3))
    return ConfigurationError(
        f"LOCATION {shown(location)} cannot be used: it has several URLs. Write a cluster as one URL, with commas between "
        f"its addresses: {scheme}://{addresses}/0."
    )


def _bad_location(location: str, why: str) -> ConfigurationError:
    return ConfigurationError(
        f"LOCATION {shown(location)} cannot be used: {why}. Example: keyspace://127.0.0.1:{PORT_DEFAULT}/0."
    )


def check_endpoints(endpoints: Iterable[Endpoint]) -> tuple[Endpoint, ...]:
    """Return the endpoints as a tuple. Raises :class:`ConfigurationError` if there are none."""
    endpoint_tuple = tuple(endpoints)
    if not endpoint_tuple:
        raise ConfigurationError("A location needs the address of at least one node.")
    return endpoint_tuple


def parse_listen(text: str) -> tuple[str, int]:
    """Return the host and port of a node's listen flag. A bare port means that port on 127.0.0.1.

    Raises:
        ConfigurationError: the text is none of these.
    """
    stripped = text.strip()
    if stripped.isascii() and stripped.isdigit():
        stripped = f"127.0.0.1:{stripped}"
    try:
        endpoint = parse_address(stripped, least_port=0)
    except ConfigurationError as error:
        raise ConfigurationError(f"{error}. Example: 127.0.0.1:{PORT_DEFAULT}.") from None
    return endpoint.host, endpoint.port
