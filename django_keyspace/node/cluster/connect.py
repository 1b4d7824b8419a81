"""Connections that a node opens to other nodes."""

import asyncio
import ssl
from typing import Final

from django_keyspace.exceptions import AuthenticationFailed, NoConnection, ProtocolError
from django_keyspace.node.cluster.link import PeerLink
from django_keyspace.node.settings.config import parse_listen
from django_keyspace.protocol.name_lookup import about_lookup, connect_protocol

DIAL_TIMEOUT_S: Final = 5.0


async def connect(link: PeerLink, address: str, tls: ssl.SSLContext | None) -> None:
    """Open a connection to a node, and attach a link to it.

    Raises:
        KeyspaceError: the connection failed.
    """
    host, port = parse_listen(address)
    try:
        async with asyncio.timeout(DIAL_TIMEOUT_S):
            await connect_protocol(lambda: link, host, port, tls)
    except TimeoutError:
        raise NoConnection(
            f"The connection timed out after {DIAL_TIMEOUT_S:.0f} seconds.{about_lookup(host)}"
        ) from None
    except ssl.SSLCertVerificationError as error:
        raise AuthenticationFailed(f"Its certificate is not accepted: {error.verify_message}.") from error
    except ssl.SSLError as error:
        raise ProtocolError(f"The TLS handshake failed: {error.reason or error}.") from error
    except OSError as error:
        raise NoConnection(f"{error.strerror or error}.") from error
