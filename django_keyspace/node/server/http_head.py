"""Parses and formats the heads of HTTP/1 messages, for the status pages and for Kyoto Tycoon's RPC.

h11 is too strict for this: it rejects HTTP/1.1 requests without ``Host``, and has no keep-alive for HTTP/1.0. Simple health
probes and RPC clients may rely on both.
"""

from collections.abc import Mapping
from typing import Final, NamedTuple

HEAD_END: Final = b"\r\n\r\n"


class RequestHead(NamedTuple):
    """A request line and its headers, whose names are in lowercase."""

    method: str
    path: str
    query: str
    headers: dict[str, str]
    keep_alive: bool


def parse_head(data: bytes) -> RequestHead | None:
    """Parse the bytes up to :data:`HEAD_END`. Returns None if they are not an HTTP/1 request."""
    request_line, *header_lines = data.decode("latin-1").split("\r\n")
    words = request_line.split(" ")
    if len(words) != 3 or not words[2].startswith("HTTP/1."):
        return None
    method, target, version = words
    headers = {name.strip().lower(): value.strip() for name, _, value in (line.partition(":") for line in header_lines)}
    connection_options = {option.strip() for option in headers.get("connection", "").lower().split(",")}
    path, _, query = target.partition("?")
    # HTTP/1.0 closes the connection by default, and later versions keep it open.
    keep_alive = "keep-alive" in connection_options if version == "HTTP/1.0" else "close" not in connection_options
    return RequestHead(method, path, query, headers, keep_alive)


def format_head(status: int, phrase: str, headers: Mapping[str, object]) -> bytes:
    """Return the head of a response."""
    lines = [f"HTTP/1.1 {status} {phrase}", *(f"{name}: {value}" for name, value in headers.items())]
    return "\r\n".join(lines).encode() + HEAD_END
