"""Makes gRPC calls over one connection to an etcd member. Every failure is a :class:`CallFailed`."""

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

type Metadata = tuple[Header, ...]
"""The headers of a call."""

_METHOD_PREFIX: Final = "/etcdserverpb."


class _UnaryReceiver:
    """Receives the response to a unary call."""

    def __init__(self) -> None:
        self.response: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        self._message = b""

    def take(self, message: bytes) -> None:
        self._message = message

    def end(self, failure: CallFailed | None) -> None:
        if self.response.done():
            return
        if failure is None:
            self.response.set_result(self._message)
        else:
            self.response.set_exception(failure)


class _StreamReceiver:
    """Buffers the responses of a streaming call."""

    def __init__(self) -> None:
        self._messages: deque[bytes] = deque()
        self._failure: CallFailed | None = None
        self._is_over = False
        self._wakeup: asyncio.Future[None] | None = None

    def take(self, message: bytes) -> None:
        self._messages.append(message)
        self._wake()

    def end(self, failure: CallFailed | None) -> None:
        if not self._is_over:
            self._failure = failure
            self._is_over = True
            self._wake()

    def _wake(self) -> None:
        more, self._wakeup = self._wakeup, None
        if more is not None and not more.done():
            more.set_result(None)

    async def next(self) -> bytes | None:
        """Return the next answer; None after the last one. Raises :class:`CallFailed`."""
        while not self._messages:
            if self._failure is not None:
                raise self._failure
            if self._is_over:
                return None
            self._wakeup = asyncio.get_running_loop().create_future()
            await self._wakeup
        return self._messages.popleft()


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
        """Send a request and return its response. The timeout includes the time to connect.

        Arguments:
            method: such as ``KV/Txn``.
            metadata: the call's headers.
        Raises:
            CallFailed: there is no response, or it is an error.
        """
        receiver = _UnaryReceiver()
        timer = asyncio.get_running_loop().call_later(timeout_s, receiver.end, _timeout_error())
        stream_id = 0
        connection = None
        try:
            connection = await self._get_connection(receiver.response)
            # Tell the server the timeout too. The unit "m" means milliseconds.
            headers = *metadata, (b"grpc-timeout", b"%dm" % max(timeout_s * 1_000, 1))
            stream_id = connection.begin(_METHOD_PREFIX + method, headers, request, receiver, is_last=True)
            return await receiver.response
        finally:
            timer.cancel()
            if connection is not None:
                # Resets the stream after a timeout or a cancellation, and does nothing if the call has ended.
                connection.cancel(stream_id)

    async def stream(
        self, method: str, request: bytes, metadata: Metadata, timeout_s: float | None = None
    ) -> AsyncGenerator[bytes]:
        """Send a request and yield all responses to it. The stream stays open until the caller closes the generator.

        Arguments:
            timeout_s: limits the whole stream; None for no limit.
        Raises:
            CallFailed: as :meth:`call`.
        """
        receiver = _StreamReceiver()
        loop = asyncio.get_running_loop()
        timer = loop.call_later(timeout_s, receiver.end, _timeout_error()) if timeout_s is not None else None
        stream_id = 0
        connection = None
        try:
            connection = await self._get_connection(None)
            # is_last=False keeps this side of the stream open after the request.
            stream_id = connection.begin(_METHOD_PREFIX + method, metadata, request, receiver, is_last=False)
            while (response := await receiver.next()) is not None:
                yield response
        finally:
            if timer is not None:
                timer.cancel()
            if connection is not None:
                connection.cancel(stream_id)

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

    async def _get_connection(self, call_result: asyncio.Future[bytes] | None) -> Connection:
        """Return the open connection. The first call starts to connect, and all calls wait for that one attempt.

        Arguments:
            call_result: the future of the waiting call, if it has one. The wait ends early if that call times out.
        Raises:
            CallFailed: the call has timed out, or the connection has failed or was closed.
        """
        connecting = self._connecting
        if connecting is None:
            connecting = self._connecting = asyncio.get_running_loop().create_task(self._connect())
        if not connecting.done():
            futures: list[asyncio.Future[Any]] = [connecting]
            if call_result is not None:
                futures.append(call_result)
            await asyncio.wait(futures, return_when=asyncio.FIRST_COMPLETED)
            if call_result is not None and call_result.done():
                # The request was not sent yet, so this raises the timeout.
                call_result.result()
        if connecting.cancelled():
            raise CallFailed("CANCELLED", "the connection was closed")
        connection = connecting.result()
        if connection.failure is not None:
            raise connection.failure
        return connection

    async def _connect(self) -> Connection:
        """Open the connection, and wait until the member has shown that it speaks HTTP/2.

        Raises :class:`CallFailed`, with the phrases by which ``failures.explain()`` recognizes each cause.
        """
        endpoint = self._endpoint
        tls = self._tls
        scheme = "https" if tls else "http"
        try:
            connection = await connect_protocol(
                lambda: Connection(str(endpoint), scheme), endpoint.host, endpoint.port, tls
            )
        except ssl.SSLCertVerificationError as error:
            raise _connect_error(f"CERTIFICATE_VERIFY_FAILED: {error.verify_message}") from None
        except socket.gaierror as error:
            raise CallFailed("UNAVAILABLE", f"errors resolving the name: {error.strerror}") from None
        except ssl.SSLError as error:
            raise _connect_error(str(error)) from None
        except ConnectionResetError:
            raise _connect_error("Socket closed") from None
        except OSError as error:
            raise _connect_error(os.strerror(error.errno) if error.errno else str(error)) from None
        try:
            await connection.ready
        except BaseException:
            connection.close(_connect_error("it was closed"))
            raise
        return connection


def _timeout_error() -> CallFailed:
    return CallFailed("DEADLINE_EXCEEDED", "no answer in time")


def _connect_error(reason: str) -> CallFailed:
    return CallFailed("UNAVAILABLE", f"failed to connect: last error: {reason}")
