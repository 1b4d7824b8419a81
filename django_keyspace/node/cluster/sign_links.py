"""Sends signs of life to the other members while the main loop is busy. Runs on the standby thread.

A connection belongs to one loop, so the thread has its own to each member, with the usual handshake and TLS. It lasts as long
as the main link to that member, which decides whom to dial and reports all trouble.
"""

import asyncio
import contextlib
from collections.abc import Callable
from typing import Any

from django_keyspace.exceptions import KeyspaceError
from django_keyspace.node.cluster.link import PeerLink
from django_keyspace.node.cluster.peers import ALIVE_S, Peers
from django_keyspace.node.io.standby import others_work_ms


async def send_signs(
    peers: Peers, sign: Callable[[float], tuple[Any, ...] | None], pause_ms: Callable[[], int]
) -> None:
    """Run the standby thread's loop, which tells the other members that this node is alive while its main loop is busy.

    Arguments:
        peers: the node's main links. Each outgoing one gets a :class:`SignLink`, if its member accepts signs.
        sign: given the other threads' processor time, returns the frame to send, or None if none is needed.
        pause_ms: returns how long to sleep before the next check.
    """
    sign_links: dict[PeerLink, SignLink] = {}
    while True:
        main_links = peers.links_for_signs()
        for main_link in sign_links.keys() - main_links:
            sign_links.pop(main_link).task.cancel()
        for main_link in main_links - sign_links.keys():
            sign_links[main_link] = SignLink(peers, main_link.peer.node)
        if (frame := sign(others_work_ms())) is not None:
            for sign_link in sign_links.values():
                sign_link.send(frame)
        await asyncio.sleep(pause_ms() / 1000)


class SignLink:
    """Keeps a connection for signs to one member open, until its task is cancelled. See :class:`LinkOwner`."""

    def __init__(self, peers: Peers, member: str) -> None:
        self._link: PeerLink | None = None
        self._is_down = False
        self.task = asyncio.create_task(self._keep_open(peers, member))

    async def _keep_open(self, peers: Peers, member: str) -> None:
        """Connect, send keep-alives until the link is down, and connect again. The main link reports errors."""
        while True:
            self._is_down = False
            with contextlib.suppress(KeyspaceError):
                self._link = link = await peers.dial_for_signs(member, self)
                try:
                    while not self._is_down:
                        link.keep_alive()
                        await asyncio.sleep(ALIVE_S)
                finally:
                    link.abort()
            await asyncio.sleep(ALIVE_S)

    def send(self, frame: tuple[Any, ...]) -> None:
        """Send a sign, or drop it if there is no connection."""
        if self._link is not None:
            self._link.send(frame)

    def link_up(self, link: PeerLink) -> None:
        """No-op: the link itself drops frames until it is up."""

    def link_frames(self, link: PeerLink, frames: list[Any]) -> None:
        """No-op: signs are not answered."""

    def link_down(self, link: PeerLink, error: Exception | None) -> None:
        """Let the task dial again."""
        self._is_down = True
