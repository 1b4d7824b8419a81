"""Fetches a node's status pages."""

import asyncio
import http.client

from django_keyspace.node.security.audit_log import UNKNOWN_CALLER
from django_keyspace.node.server.monitoring.http import HttpServer, Pages
from django_keyspace.node.settings.config import NodeConfig
from django_keyspace.testing import RunningNode


def http_address(node: RunningNode) -> tuple[str, int]:
    """Where it serves its pages, as it has printed it."""
    host, _, port = node.facts["http"].removeprefix("http://").removesuffix("/status").rpartition(":")
    return host, int(port)


def fetch(node: RunningNode, path: str, method: str = "GET", **headers: str) -> tuple[int, str, str]:
    connection = http.client.HTTPConnection(*http_address(node), timeout=30)
    connection.request(method, path, headers=headers)
    answer = connection.getresponse()
    found = answer.status, answer.getheader("Content-Type", ""), answer.read().decode()
    connection.close()
    return found


def answer(path: str, *, token: str | None, host: str, pages: Pages | None = None, **headers: str) -> tuple[int, str]:
    config = NodeConfig("n1", "127.0.0.1", 0, "folder", http=(host, 80), http_token=token)
    server = HttpServer(config, pages or Pages(lambda: None, lambda: "figures", lambda: {"a": 1}))
    lines = [f"GET {path} HTTP/1.1", *(f"{name}: {value}" for name, value in headers.items())]

    async def respond() -> bytes:
        return server._build_response("\r\n".join([*lines, "", ""]).encode(), UNKNOWN_CALLER)

    head, _, body = asyncio.run(respond()).partition(b"\r\n\r\n")
    return int(head.split()[1]), body.decode()
