"""Works out where other hosts reach a node, and warns if they cannot."""

import logging
import socket
from typing import Final

from django_keyspace._platform import steady_s
from django_keyspace.node.settings.config import NodeConfig, format_address, parse_listen
from django_keyspace.operations.results import Members
from django_keyspace.protocol.name_lookup import look_up
from django_keyspace.protocol.security import is_loopback

logger = logging.getLogger("django_keyspace.node")

LOOKUPS_S: Final = 1.0


def site_addresses(config: NodeConfig, listening_at: str, members: Members) -> list[str]:
    """Return the addresses for a site's ``LOCATION``: those of all voters, or that of a single node."""
    host, port = parse_listen(listening_at)
    # A certificate is issued for the configured name, not for the address that it resolves to.
    own_address = config.advertise or format_address(
        socket.gethostname() if host in ("0.0.0.0", "::") else config.host, port
    )
    voters = [
        own_address if node["name"] == config.node_id else node["address"]
        for node in members["nodes"]
        if node["role"] != "learner"
    ]
    return list(filter(None, voters))


def warn_about_loopback(config: NodeConfig, listening: socket.socket) -> None:
    """Warn if the node listens on loopback, although it was configured with another host name.

    Debian's hosts file resolves a machine's own name like that. There is no warning if the node has peers, and they all
    resolve to loopback too, since the whole cluster then runs on this host.
    """
    bound_host, port, *_ = listening.getsockname()
    if is_loopback(config.host) or not is_loopback(bound_host):
        return
    peer_addresses = [*(address for _, address in config.peers), *config.join]
    deadline_at_s = steady_s() + LOOKUPS_S
    if not peer_addresses or not all(_leads_to_loopback(address, deadline_at_s) for address in peer_addresses):
        logger.warning(
            "Other hosts cannot reach this node, because %s resolves to the loopback address %s here. Correct /etc/hosts, "
            "or use --listen 0.0.0.0:%d --advertise %s.",
            config.host,
            bound_host,
            port,
            config.advertise or format_address(config.host, port),
        )


def _leads_to_loopback(address: str, deadline_at_s: float) -> bool:
    host, _ = parse_listen(address)
    try:
        return all(map(is_loopback, look_up(host, deadline_at_s)))
    except OSError, UnicodeError:
        return False
