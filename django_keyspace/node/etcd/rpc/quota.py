"""Reads an etcd member's quota from its metrics. Before etcd 3.6, no gRPC call reports it."""

import asyncio
import contextlib
import re
from typing import Final

from django_keyspace.exceptions import ConfigurationError
from django_keyspace.node.settings.etcd_options import EtcdOptions
from django_keyspace.protocol.addresses import Endpoint
from django_keyspace.protocol.name_lookup import connect_protocol

PAGE_BYTES_MAX: Final = 4 * 1024 * 1024
_QUOTA: Final = re.compile(rb"\netcd_server_quota_backend_bytes (\d{1,20}(?:\.\d+)?(?:e\+\d\d)?)\n")
"""A negative number, which disables the quota, does not match."""


class _Download(asyncio.Protocol):
    """Collects what a server sends until it disconnects."""

    transport: asyncio.Transport

    def __init__(self) -> None:
        self.data = bytearray()
        self.ended = asyncio.Event()

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        self.transport = transport

    def data_received(self, data: bytes) -> None:
        self.data += data
        if len(self.data) > PAGE_BYTES_MAX:
            self.ended.set()

    def connection_lost(self, error: Exception | None) -> None:
        self.ended.set()


async def read_quota(endpoint: Endpoint, options: EtcdOptions, uses_tls: bool) -> int | None:
    """Return a member's quota in bytes from its ``/metrics``, or None if it has none or does not report it."""
    with contextlib.suppress(OSError, ConfigurationError):
        tls = options.read_tls() if uses_tls else None
        if tls is not None:
            # The options are set up for gRPC, which uses HTTP/2.
            tls.set_alpn_protocols(["http/1.1"])
        async with asyncio.timeout(options.timeout_ms / 1000):
            download = await connect_protocol(_Download, endpoint.host, endpoint.port, tls)
            try:
                if not download.transport.is_closing():
                    # With HTTP/1.0, the response is not split into chunks.
                    download.transport.write(f"GET /metrics HTTP/1.0\r\nHost: {endpoint}\r\n\r\n".encode())
                await download.ended.wait()
            finally:
                download.transport.abort()
        if match := _QUOTA.search(download.data):
            # The number may have an exponent, as in 2.147483648e+09.
            return int(float(match[1])) or None
    return None
