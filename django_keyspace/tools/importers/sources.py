"""The servers that ``manage.py keyspace_import`` reads from.

A source yields pages of records, each with a mark; given a mark, it resumes after that page. Each server's expiry is
converted to milliseconds since the epoch.
"""

import contextlib
from collections.abc import Callable, Generator, Iterator, Sequence
from functools import partial
from importlib import import_module
from itertools import chain, count
from typing import Any, Final
from urllib.parse import SplitResult, urlsplit

from django_keyspace._utils.quoting import shown
from django_keyspace.exceptions import ConfigurationError
from django_keyspace.operations.collections import ADD_COMMANDS
from django_keyspace.store.clock import wall_ms
from django_keyspace.tools.importers.base import (
    CONNECT_TIMEOUT_S,
    PAGE_BYTES,
    PAGE_KEYS,
    READ_TIMEOUT_S,
    Page,
    Row,
    Source,
    address_of,
    as_transport_errors,
)
from django_keyspace.tools.importers.kyoto import KyotoSource, TokyoSource
from django_keyspace.tools.importers.memcached import MemcachedSource

__all__ = ["PAGE_KEYS", "SOURCES", "Page", "RedisSource", "Row", "Source", "open_source"]

_REDIS_PORT: Final = 6379


def open_source(url: str) -> Source:
    """Connect to a server.

    Arguments:
        url: ``redis://``, ``rediss://``, ``memcached://``, ``kyoto://`` or ``tokyo://``, with host, port and database.
    Raises:
        ConfigurationError: the URL is invalid, or the library for it is not installed.
        TransportError: the server can't be reached.
    """
    url = url.strip()
    try:
        parts = urlsplit(url)
    except ValueError as error:
        raise ConfigurationError(f"{shown(url)} is not a valid URL: {error}.") from error
    source_class = SOURCES.get(parts.scheme)
    if source_class is None:
        schemes = ", ".join(f"{scheme}://" for scheme in SOURCES)
        raise ConfigurationError(
            f"Cannot import from {shown(url)}. Use one of {schemes}, followed by host, port and database."
        )
    with as_transport_errors(parts):
        return source_class(url, parts)


def _import_library(name: str, distribution: str) -> Any:
    try:
        return import_module(name)
    except ImportError:
        raise ConfigurationError(
            f"This source requires the Python package {distribution}. Install it: pip install {distribution}"
        ) from None


class RedisSource:
    """Reads one Redis (or Valkey) database, by SCAN. Streams and the types of modules are only counted."""

    def __init__(self, url: str, parts: SplitResult) -> None:
        address_of(parts, _REDIS_PORT)
        library = _import_library("redis", "redis")
        self._parts = parts
        self._response_error = library.exceptions.ResponseError
        # Use RESP2: servers before Redis 6 support nothing else.
        self._client = library.Redis.from_url(
            url, protocol=2, socket_timeout=READ_TIMEOUT_S, socket_connect_timeout=CONNECT_TIMEOUT_S
        )
        self._client.ping()

    def identity(self) -> str | None:
        """Return the run id. Redis orders its keys differently after each restart, which invalidates old cursors."""
        try:
            run_id = self._client.info("server").get("run_id")
        except self._response_error:  # some hosted services hide it
            return None
        return str(run_id) if run_id else None

    def warnings(self) -> list[str]:
        """Return a sentence if this is one of several masters of a cluster."""
        try:
            if not self._client.info("cluster").get("cluster_enabled"):
                return []
            # Each item is a range of slots: its first slot, its last slot, its master, and the replicas.
            masters = {
                f"{host.decode()}:{port}"
                for _, _, (host, port, *_), *_ in self._client.execute_command("CLUSTER SLOTS", keys=[])
            }
        # The warning is optional, so a server may refuse these commands or reply in another shape.
        except self._response_error, AttributeError, LookupError, TypeError, ValueError:
            return []
        if len(masters) < 2:
            return []
        return [
            f"This is one of {len(masters)} masters of a Redis Cluster, and has only its own keys. Run the command for each: "
            f"{', '.join(sorted(masters))}."
        ]

    def total(self) -> int | None:
        """Return the number of keys."""
        with as_transport_errors(self._parts):
            return int(self._client.dbsize())

    def names(self) -> Iterator[bytes]:
        """Yield the keys."""
        with as_transport_errors(self._parts):
            yield from self._client.scan_iter(count=10 * PAGE_KEYS)

    def used_databases(self) -> list[str]:
        """Return the numbers of the server's databases that have keys."""
        with as_transport_errors(self._parts), contextlib.suppress(self._response_error):
            return [name.removeprefix("db") for name in self._client.info("keyspace")]
        return []

    def pages(self, mark: str | None) -> Iterator[Page]:
        """Yield a page for each step of SCAN, or several if its values are large.

        A page's mark is the cursor at which to resume, or None after the last page. Only a step's last page has the
        next cursor, so an interrupted import repeats the step.
        """
        cursor = int(mark or 0)
        while True:
            with as_transport_errors(self._parts):
                next_cursor, keys = self._client.scan(cursor, count=PAGE_KEYS)
                portions = self._split_by_size(keys)
            for number, portion in enumerate(portions, 1):
                is_last = number == len(portions)
                with as_transport_errors(self._parts):
                    page = self._read_page(
                        portion, (str(next_cursor) if next_cursor else None) if is_last else str(cursor)
                    )
                yield page
            cursor = next_cursor
            if not cursor:
                return

    def _split_by_size(self, keys: Sequence[bytes]) -> list[list[bytes]]:
        """Split keys so that the values of each part fit into a page; a larger value has one of its own."""
        pipeline = self._client.pipeline(transaction=False)
        for key in keys:
            pipeline.strlen(key)
        sizes = pipeline.execute(raise_on_error=False) if keys else []
        portions: list[list[bytes]] = [[]]
        portion_bytes = 0
        for key, size in zip(keys, sizes, strict=True):
            size = size if isinstance(size, int) else 0  # the error shows when the value is read
            if portions[-1] and portion_bytes + size > PAGE_BYTES:
                portions.append([])
                portion_bytes = 0
            portions[-1].append(key)
            portion_bytes += size
        return portions

    def _read_page(self, keys: Sequence[bytes], mark: str | None) -> Page:
        """Read the values and expiries of keys in one round trip. A collection's row reads its members later."""
        pipeline = self._client.pipeline(transaction=False)
        for key in keys:
            pipeline.get(key)
            pipeline.pttl(key)
            pipeline.type(key)
        replies = pipeline.execute(raise_on_error=False)
        now_ms = wall_ms()
        page = Page([], mark, len(keys))
        for key, value, ttl_ms, redis_type in zip(keys, replies[::3], replies[1::3], replies[2::3], strict=True):
            # GET fails with WRONGTYPE for a collection. Any other error ends the import.
            is_string = not (isinstance(value, self._response_error) and "WRONGTYPE" in str(value))
            for reply in (ttl_ms, value if is_string else redis_type):
                if isinstance(reply, Exception):
                    raise reply
            # PTTL returns -2 for a missing key, and -1 for a key that never expires.
            if value is None or ttl_ms < -1 or redis_type == b"none":  # it has expired since the scan
                continue
            deadline_ms = None if ttl_ms == -1 else now_ms + ttl_ms
            if is_string:
                page.rows.append(Row(key, value, deadline_ms))
            elif (form := redis_type.decode()) in ADD_COMMANDS:
                page.rows.append(Row(key, b"", deadline_ms, form, partial(self._read_collection, key, form)))
            else:
                page.skip("streams and other unsupported types")
        return page

    def _read_collection(self, key: bytes, form: str) -> Generator[bytes]:
        """Yield the content of a collection as the arguments of the command that would add it.

        A hash gives each field and then its value, and a sorted set each score and then its member. A set or a list
        gives its items.
        """
        client = self._client
        with as_transport_errors(self._parts):
            if form == "hash":
                yield from chain.from_iterable(client.hscan_iter(key, count=PAGE_KEYS))
            elif form == "set":
                yield from client.sscan_iter(key, count=PAGE_KEYS)
            elif form == "zset":
                for member, score in client.zscan_iter(key, count=PAGE_KEYS):
                    yield from (repr(score).encode(), member)
            else:
                for start in count(0, PAGE_KEYS):
                    yield from (items := client.lrange(key, start, start + PAGE_KEYS - 1))
                    if len(items) < PAGE_KEYS:
                        return

    def close(self) -> None:
        """Close the connection."""
        self._client.close()


SOURCES: Final[dict[str, Callable[[str, SplitResult], Source]]] = {
    "redis": RedisSource,
    "rediss": RedisSource,
    "memcached": MemcachedSource,
    "kyoto": KyotoSource,
    "tokyo": TokyoSource,
}
"""The kinds of server, by the scheme of their URL."""
