"""Finds the nodes that a command names, and sends them administrative requests.

The results are :class:`Answers`. Their ``freshest`` is the status with the most recent list of members, if there is
one.
"""

import os
from argparse import ArgumentParser
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from time import monotonic, sleep
from typing import Any, Final

from django.core.management.base import CommandError

from django_keyspace.backend.aliases import alias_config, keyspace_aliases
from django_keyspace.backend.config.options import Config
from django_keyspace.client.remote import ask_node
from django_keyspace.exceptions import (
    ConfigurationError,
    KeyspaceError,
    NoConnection,
    NoLeader,
    NotLeader,
    NotSupported,
)
from django_keyspace.operations.node_status import MemberStatus, NodeStatus
from django_keyspace.protocol.addresses import Endpoint, parse_location
from django_keyspace.protocol.locations import parse_store_location
from django_keyspace.protocol.security import Security, make_security
from django_keyspace.protocol.shared_secret import SecretFile, read_secret
from django_keyspace.tools.cluster.diagnosis import Answer, Answers, why_no_leader

ASK_TIMEOUT_MS: Final = 2_000
ASKED_AT_ONCE: Final = 16
POLL_INTERVAL_S: Final = 0.2


@dataclass(frozen=True, slots=True)
class NodeGroup:
    """The addresses of nodes, with their credentials.

    Attributes:
        endpoints: their addresses.
        security: the secret and TLS.
        location: the location as the user gave it.
    """

    endpoints: tuple[Endpoint, ...]
    security: Security
    location: str


def add_node_arguments(parser: ArgumentParser) -> None:
    """Add the flags that select nodes."""
    parser.add_argument(
        "--using", "--alias", dest="using", metavar="ALIAS", help='Alias in CACHES to use (default: "default").'
    )
    parser.add_argument(
        "--location",
        metavar="URL",
        help="Nodes to use instead of an alias: keyspace://HOST:PORT,HOST:PORT. One reachable member is enough.",
    )
    add_security_arguments(parser)
    add_timeout_argument(parser)


def add_security_arguments(parser: ArgumentParser) -> None:
    """Add the flags for the nodes' secret and TLS."""
    flag = parser.add_argument
    flag(
        "--secret-file",
        metavar="FILE",
        help="With a location: file with the nodes' secret, instead of KEYSPACE_SECRET_FILE.",
    )
    for name, what in (("ca", "CA certificates"), ("cert", "client certificate"), ("key", "client's private key")):
        flag(f"--tls-{name}", metavar="FILE", help=f"With a keyspaces:// location: file with the {what}.")


def add_timeout_argument(parser: ArgumentParser) -> None:
    """Add ``--timeout``."""
    parser.add_argument(
        "--timeout",
        type=int,
        metavar="MS",
        default=ASK_TIMEOUT_MS,
        help=f"How long a node may take to answer, in milliseconds (default: {ASK_TIMEOUT_MS}).",
    )


def node_group_from(options: dict[str, Any]) -> NodeGroup:
    """Return the nodes that the flags select.

    Raises:
        CommandError: the alias does not exist or does not use nodes, or a flag is invalid.
    """
    try:
        if options.get("location"):
            if options.get("using"):
                raise ConfigurationError("Give --location or an alias, not both.")
            return _nodes_of_location(options)
        return _nodes_of_alias(options)
    except KeyspaceError as error:
        raise CommandError(str(error)) from error


def _node_url(location: Any) -> str:
    """Return the URL of nodes. It has a database number only if the location has one."""
    parsed = parse_store_location(location)
    if parsed.is_remote:
        return parsed.location if "/" in str(location) else parsed.location.removesuffix("/0")
    # A bare host name parses as a relative path. It counts as a host unless such a folder exists.
    if not parsed.is_relative or os.path.isdir(parsed.location):
        raise NotSupported(f"{parsed.location} is a folder. Name the nodes with --location keyspace://HOST:PORT.")
    return f"keyspace://{location}"


def _nodes_of_location(options: dict[str, Any]) -> NodeGroup:
    location = _node_url(options["location"])
    parsed = parse_location(location)
    tls = {name: options[f"tls_{name}"] for name in ("ca", "cert", "key") if options.get(f"tls_{name}")}
    security = make_security(uses_tls=parsed.uses_tls, tls=tls or None)
    if path := options.get("secret_file"):
        security = Security(read_secret(path), security.tls, secret_file=SecretFile.at(path))
    return NodeGroup(parsed.endpoints, security, location)


def config_from(options: Mapping[str, Any]) -> Config:
    """Return the settings of the alias that a command names. Raises :class:`ConfigurationError`."""
    if not options.get("using") and not keyspace_aliases():
        raise ConfigurationError(
            "No alias in CACHES uses django-keyspace. Name the store with --location: a folder, or keyspace://HOST:PORT."
        )
    return alias_config(options.get("using") or "default")


def _nodes_of_alias(options: Mapping[str, Any]) -> NodeGroup:
    alias = options.get("using") or "default"
    config = config_from(options)
    if not config.is_remote:
        raise NotSupported(
            f"The alias {alias!r} uses the folder {config.location}, so there are no nodes. Use keyspace_status for "
            "its health, or name nodes with --location keyspace://HOST:PORT."
        )
    return NodeGroup(parse_location(config.location).endpoints, config.security, config.location)


def ask_all(nodes: NodeGroup, timeout_ms: int = ASK_TIMEOUT_MS) -> Answers:
    """Ask every node of a group for its status, including members that the location does not list.

    Arguments:
        nodes: the nodes.
        timeout_ms: how long each may take.
    Returns:
        One answer for each address that was asked, sorted by the node's name. Those without a name come last.
    """
    result = Answers(ask_each(nodes, nodes.endpoints, timeout_ms))
    asked_addresses = {str(endpoint) for endpoint in nodes.endpoints}
    # The first replies name the other members, which are asked in a second round.
    members = result.members
    answering_ids = {answer.member_id for answer in result.answers if answer.member_id}
    missing_addresses = [member["address"] for member in members if member["id"] not in answering_ids]
    unlisted_endpoints = [
        endpoint_of(address) for address in missing_addresses if address and address not in asked_addresses
    ]
    result.answers += ask_each(nodes, unlisted_endpoints, timeout_ms)
    _name_silent_nodes(result, members)
    result.answers.sort(key=lambda answer: (not answer.name, answer.name, str(answer.endpoint)))
    return result


def endpoint_of(address: str) -> Endpoint:
    """The endpoint of a node's address."""
    return parse_location(f"keyspace://{address}").endpoints[0]


def ask_each(nodes: NodeGroup, endpoints: Sequence[Endpoint], timeout_ms: int) -> list[Answer]:
    """Ask these addresses, and no others, for their status. The answers are in the same order."""
    if not endpoints:
        return []
    with ThreadPoolExecutor(min(len(endpoints), ASKED_AT_ONCE)) as threads:
        return list(threads.map(lambda endpoint: _ask(nodes, endpoint, timeout_ms), endpoints))


def _ask(nodes: NodeGroup, endpoint: Endpoint, timeout_ms: int) -> Answer:
    try:
        status: NodeStatus = ask_node(endpoint, nodes.security, "node_status", timeout_ms=timeout_ms)
    except KeyspaceError as error:
        return Answer(endpoint, error=error)
    return Answer(endpoint, status, name=status["node"], member_id=status.get("member_id") or status["node"])


def _name_silent_nodes(answers: Answers, members: Iterable[MemberStatus]) -> None:
    """Name the nodes that did not answer, from the other nodes' member lists."""
    answering_ids = {answer.member_id for answer in answers.answers if answer.member_id}
    by_address = {member["address"]: member for member in members if member["id"] not in answering_ids}
    for answer in answers.answers:
        member = by_address.get(str(answer.endpoint))
        if answer.status is None and member is not None:
            answer.name = member["name"]
            answer.member_id = member["id"]


def ask_leader(nodes: NodeGroup, name: str, *arguments: Any, timeout_ms: int, patience_ms: int = 10_000) -> Any:
    """Send a request to the leader, following changes of leadership.

    Arguments:
        nodes: the nodes.
        name: a request of ``operations.CONTROLS``.
        *arguments: its arguments.
        timeout_ms: how long the leader may take.
        patience_ms: how long to wait while there is no leader.
    Raises:
        KeyspaceError: there is no leader, or it refused.
    """
    deadline_s = monotonic() + patience_ms / 1000
    while True:
        answers = ask_all(nodes)
        # A standalone node has no leader. It gets the request all the same, and says itself if it cannot carry it out.
        recipient = answers.leader or next(
            (answer for answer in answers.answers if answer.facts.get("role") == "alone"), None
        )
        error: KeyspaceError = NoLeader(" ".join(why_no_leader(answers)))
        if recipient is not None:
            try:
                return ask_node(recipient.endpoint, nodes.security, name, *arguments, timeout_ms=timeout_ms)
            except (NotLeader, NoConnection) as refusal:
                # The leader may have changed or stopped, so look for it again.
                error = refusal
        if monotonic() >= deadline_s:
            raise error
        sleep(POLL_INTERVAL_S)
