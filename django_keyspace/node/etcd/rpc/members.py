"""Keeps a connection to a member of etcd that answers and knows a leader, and moves on to another member when it does not."""

from __future__ import annotations

import asyncio
import logging
import ssl
from collections.abc import Coroutine
from typing import Any, Final

from django_keyspace.exceptions import ConfigurationError
from django_keyspace.node.etcd.interfaces import EtcdDenied, EtcdError
from django_keyspace.node.etcd.options import EtcdOptions
from django_keyspace.node.etcd.rpc import messages
from django_keyspace.node.etcd.rpc.channel import Channel, Metadata
from django_keyspace.node.etcd.rpc.failures import CallFailed, Kind, explain
from django_keyspace.protocol.addresses import Endpoint

logger = logging.getLogger("django_keyspace.node")

PROBE_S: Final = 0.5
"""Time between two looks at the member in use."""
ANSWER_S: Final = 1.0
"""A member that does not answer such a look for so long is left."""
PAUSE_S: Final = 0.1
PAUSE_MAX_S: Final = 0.5
"""Time before the next attempt when no member could be used: at first, and after several."""
REFUSED_S: Final = 2.0
"""Pause after all members have refused the login. Each attempt costs etcd a password hash."""
_HAS_LEADER: Final = (b"hasleader", b"true")


class Member:
    """A member of etcd that is in use.

    Arguments:
        endpoint: its address.
        channel: the connection.

    Attributes:
        term: of the leader that it knew when the connection began.
        token: for a user of etcd; empty without one.
        waiting: requests to it that are not answered yet.
        has_news: whether a watch has heard of a change since the last look at it.
    """

    def __init__(self, endpoint: Endpoint, channel: Channel) -> None:
        self.endpoint = endpoint
        self.channel = channel
        self.term = self.waiting = 0
        self.token = ""
        self.has_news = False

    @property
    def metadata(self) -> Metadata:
        """What goes with each request: without a leader, the member is to refuse requests and to end watches."""
        return (_HAS_LEADER, (b"token", self.token.encode())) if self.token else (_HAS_LEADER,)

    def is_surely_fine(self) -> bool:
        """Return whether a look at it can be spared: it has told of changes since the last one, and no request waits for it."""
        has_news, self.has_news = self.has_news, False
        return has_news and not self.waiting

    async def probe(self) -> None:
        """Raise :class:`CallFailed` unless the member responds, and has the same leader as at the last probe."""
        try:
            answer = await self.channel.call("Maintenance/Status", b"", self.metadata, ANSWER_S)
        except CallFailed as failed:
            kind, error = explain(failed)
            if kind is Kind.TOKEN or isinstance(error, EtcdDenied):
                # Current releases show the status only to a user, and 3.6.0 only to root. They check "hasleader" first.
                return
            raise
        status = messages.read_status(answer)
        if not status.leader:
            raise CallFailed("UNAVAILABLE", "no leader")
        if self.term not in (0, status.term):  # a request that waited for the former leader may never be answered
            raise CallFailed("UNAVAILABLE", "another leader was elected")
        self.term = status.term


class Members:
    """Finds the member to use.

    Arguments:
        endpoints: the members that are known.
        options: see there.
        uses_tls: whether to use TLS.
        loop: the event loop.

    Attributes:
        trouble: why no member can be used; empty if one can.
    """

    def __init__(
        self, endpoints: tuple[Endpoint, ...], options: EtcdOptions, uses_tls: bool, loop: asyncio.AbstractEventLoop
    ) -> None:
        self._endpoints = endpoints
        self._options = options
        self._tls = options.read_tls() if uses_tls else None
        self._loop = loop
        self._turn = 0
        self._member: Member | None = None
        self._search = asyncio.Lock()
        self._tasks: set[asyncio.Task[None]] = set()
        self._refusal = ""
        self._refused_until_s = 0.0
        self.connection = 0
        self.trouble = ""

    async def current(self) -> Member:
        """Return the member to use, as soon as there is one.

        Raises:
            EtcdError: none will do, and waiting does not help.
        """
        async with self._search:
            pause_s = PAUSE_S
            while self._member is None:
                if self._loop.time() < self._refused_until_s:
                    raise EtcdError(self._refusal)
                self._member = await self._find()
                if self._member is None:
                    await asyncio.sleep(pause_s)
                    pause_s = min(2 * pause_s, PAUSE_MAX_S)
            return self._member

    def leave(self, member: Member, why: str) -> None:
        """Use another member from now on. What is under way with this one fails."""
        if self._member is member:
            self._member = None
            self.connection += 1
            self._turn += 1
            logger.info("Disconnected from etcd member %s: %s", member.endpoint, why)
            self._begin(member.channel.close())

    async def renew_token(self, member: Member, refused: str, error: EtcdError) -> None:
        """Get a new token, unless another request has done so since one was refused.

        Arguments:
            member: the one that refused it.
            refused: the token; empty if there was none.
            error: to raise if there is no user to get one for.
        Raises:
            EtcdError: that one; or etcd does not accept the password any more.
        """
        if not self._options.user:
            raise error
        async with self._search:
            if member.token != refused:
                return
            try:
                await self._authenticate(member)
            except CallFailed as failed:
                kind, error = explain(failed)
                self.leave(member, str(error))
                if kind is Kind.REFUSED:
                    raise error from None

    def hurry(self) -> None:
        """Have watches tell at once what they hear, for a moment."""
        if self._member is not None:
            self._member.channel.hurry()

    def close(self) -> None:
        """Let go of the connection."""
        member, self._member = self._member, None
        if member is not None:
            self._begin(member.channel.close())

    async def _find(self) -> Member | None:
        """Try each member once, and return the first that can be used."""
        causes: list[str] = []
        refusals: list[str] = []
        for _ in self._endpoints:
            endpoint = self._endpoints[self._turn % len(self._endpoints)]
            try:
                member = await self._open(endpoint)
            except CallFailed as failed:
                kind, error = explain(failed)
                causes.append(f"{endpoint}: {error}")
                if kind is Kind.REFUSED:
                    refusals.append(f"etcd member {endpoint} cannot be used: {error}")
                self._turn += 1
            else:
                self.trouble = ""
                self._begin(self._look_after(member))
                return member
        if not self.trouble:
            logger.warning("No member of etcd can be used. %s", "; ".join(causes))
        self.trouble = "; ".join(causes)
        if len(refusals) == len(self._endpoints):
            self._refusal, self._refused_until_s = refusals[0], self._loop.time() + REFUSED_S
            raise EtcdError(self._refusal)
        return None

    async def _open(self, endpoint: Endpoint) -> Member:
        """Connect to a member. Raises :class:`CallFailed` if it cannot be used now."""
        member = Member(endpoint, Channel(endpoint, self._read_tls()))
        try:
            await member.probe()  # finds a frozen member sooner than a login, which may take seconds
            if self._options.user:
                await self._authenticate(member)
                await member.probe()
        except BaseException:
            self._begin(member.channel.close())
            raise
        return member

    async def _authenticate(self, member: Member) -> None:
        request = messages.authenticate(self._options.user, self._options.password)
        try:
            answer = await member.channel.call(
                "Auth/Authenticate", request, (_HAS_LEADER,), self._options.timeout_ms / 1000
            )
        except CallFailed as failed:
            if "authentication is not enabled" not in failed.details:
                raise
            member.token = ""  # etcd takes requests from everybody, until that is changed
        else:
            member.token = messages.read_token(answer)

    async def _look_after(self, member: Member) -> None:
        """Leave a member that is stopped or cut off: nothing else would end its watches and requests soon."""
        try:
            while self._member is member:
                await asyncio.sleep(PROBE_S)
                if not member.is_surely_fine():
                    await member.probe()
        except CallFailed as failed:
            self.leave(member, str(explain(failed).error))

    def _read_tls(self) -> ssl.SSLContext | None:
        """Return the certificates as they are now; while files that are being replaced do not fit together, the former ones."""
        if self._tls is not None:
            try:
                self._tls = self._options.read_tls()
            except ConfigurationError as error:
                logger.warning("Changed certificate files are not used yet, the earlier ones stay in force: %s", error)
        return self._tls

    def _begin(self, work: Coroutine[Any, Any, None]) -> None:
        """Have something done meanwhile."""
        task = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
