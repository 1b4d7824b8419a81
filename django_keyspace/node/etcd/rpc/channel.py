"""Makes gRPC calls over one connection to an etcd member. Every failure is a :class:`CallFailed`."""

from __future__ import annotations

import asyncio
import os
import socket
import ssl
from collections import deque
from collections.abc import AsyncGenerator
from typing import Any, Final

from django_keyspace.node.etcd.rpc.failures import CallFailed
from django_keyspace.node.etcd.rpc.http2 import Connection, Header
from django_keyspace.protocol.addresses import Endpoint
from django_keyspace.protocol.name_lookup import connect_protocol

Metadata = tuple[Header, ...]
"""The headers of a call."""

_PATH: Final = "/etcdserverpb."


class _Answer:
    """Receives the response to a unary call."""

    def __init__(self) -> None:
        self.answered: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        self._message = b""

    def take(self, message: bytes) -> None:
        self._message = message

    def end(self, failure: CallFailed | None) -> None:
        if self.answered.done():
            return
        if failure is None:
            self.answered.set_result(self._message)
        else:
            self.answered.set_exception(failure)


class _Answers:
    """Buffers the responses of a streaming call."""

    def __init__(self) -> None:
        self._found: deque[bytes] = deque()
        self._failure: CallFailed | None = None
        self._is_over = False
        self._more: asyncio.Future[None] | None = None

    def take(self, message: bytes) -> None:
        self._found.append(message)
        self._wake()

    def end(self, failure: CallFailed | None) -> None:
        if not self._is_over:
            self._failure = failure
            self._is_over = True
            self._wake()

    def _wake(self) -> None:
        more, self._more = self._more, None
        if more is not None and not more.done():
            more.set_result(None)

    async def next(self) -> bytes | None:
        """Return the next answer; None after the last one. Raises :class:`CallFailed`."""
        while not self._found:
            if self._failure is not None:
                raise self._failure
            if self._is_over:
                return None
            self._more = asyncio.get_running_loop().create_future()
            await self._more
        return self._found.popleft()


class Channel:
    """A connection to one member, opened by the first call. It never reconnects.

    Arguments:
        endpoint: the member.
        tls: the certificates; None without TLS.
    """

    def __init__(self, endpoint: Endpoint, tls: ssl.SSLContext | None) -> None:
        self._endpoint = endpoint
        self._tls = tls
        self._connecting: asyncio.Task[Connection] | None = None

    async def call(self, method: str, request: bytes, metadata: Metadata, timeout_s: float) -> bytes:
        """Send a request and return its answer.

        Arguments:
            method: such as ``KV/Txn``.
        Raises:
            CallFailed: there is no answer, or it is an error.
        """
        caller = _Answer()
        timer = asyncio.get_running_loop().call_later(timeout_s, caller.end, _too_late())
        number = 0
        connection = None
        try:
            connection = await self._connected(caller.answered)
            headers = *metadata, (b"grpc-timeout", b"%dm" % max(timeout_s * 1_000, 1))
            number = connection.begin(_PATH + method, headers, request, caller, is_last=True)
            return await caller.answered
        finally:
            timer.cancel()
            if connection is not None:
                connection.cancel(number)

    async def stream(
        self, method: str, request: bytes, metadata: Metadata, timeout_s: float | None = None
    ) -> AsyncGenerator[bytes, None]:
        """Send a request and yield all answers to it. The stream stays open until the caller closes the generator.

        Raises:
            CallFailed: as :meth:`call`.
        """
        caller = _Answers()
        loop = asyncio.get_running_loop()
        timer = loop.call_later(timeout_s, caller.end, _too_late()) if timeout_s is not None else None
        number = 0
        connection = None
        try:
            connection = await self._connected(None)
            number = connection.begin(_PATH + method, metadata, request, caller, is_last=False)
            while (answer := await caller.next()) is not None:
                yield answer
        finally:
            if timer is not None:
                timer.cancel()
            if connection is not None:
                connection.cancel(number)

    def hurry(self) -> None:
        """See :meth:`Connection.hurry`."""
        connecting = self._connecting
        if connecting is None or not connecting.done():
            return
        has_failed = connecting.cancelled() or connecting.exception()
        if not has_failed:
            connecting.result().hurry()

    async def close(self) -> None:
        """End the connection; all calls on it fail."""
        connecting = self._connecting
        if connecting is None:
            return
        closed = CallFailed("CANCELLED", "the connection was closed")
        if not connecting.done():
            connecting.cancel()
        elif not connecting.cancelled() and connecting.exception() is None:
            connecting.result().close(closed)

    async def _connected(self, answered: asyncio.Future[bytes] | None) -> Connection:
        """Wait for the connection. Raises the error of ``answered`` if the call times out first."""
        connecting = self._connecting
        if connecting is None:
            connecting = self._connecting = asyncio.get_running_loop().create_task(self._connect())
        if not connecting.done():
            waiting: list[asyncio.Future[Any]] = [connecting]
            if answered is not None:
                waiting.append(answered)
            await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
            if answered is not None and answered.done():
                answered.result()
        if connecting.cancelled():
            raise CallFailed("CANCELLED", "the connection was closed")
        connection = connecting.result()
        if connection.failure is not None:
            raise connection.failure
        return connection

    async def _connect(self) -> Connection:
        endpoint = self._endpoint
        tls = self._tls
        scheme = "https" if tls else "http"
        try:
            connection = await connect_protocol(
                lambda: Connection(str(endpoint), scheme), endpoint.host, endpoint.port, tls
            )
        except ssl.SSLCertVerificationError as error:
            raise _no_connection(f"CERTIFICATE_VERIFY_FAILED: {error.verify_message}") from None
        except socket.gaierror as error:
            raise CallFailed("UNAVAILABLE", f"errors resolving the name: {error.strerror}") from None
        except ssl.SSLError as error:
            raise _no_connection(str(error)) from None
        except ConnectionResetError:
            raise _no_connection("Socket closed") from None
        except OSError as error:
            raise _no_connection(os.strerror(error.errno) if error.errno else str(error)) from None
        try:
            await connection.ready
        except BaseException:
            connection.close(_no_connection("it was closed"))
            raise
        return connection


def _too_late() -> CallFailed:
    return CallFailed("DEADLINE_EXCEEDED", "no answer in time")


def _no_connection(why: str) -> CallFailed:
    return CallFailed("UNAVAILABLE", f"failed to connect: last error: {why}")
