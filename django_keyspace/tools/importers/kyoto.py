"""Read a Kyoto Tycoon or a Tokyo Tyrant for ``keyspace_import``, by their documented protocols.

Kyoto Tycoon lists its keys over HTTP (``/rpc/match_prefix``, tab-separated) and sends values with their expiry by its binary
protocol, on the same port. Tokyo Tyrant has a binary protocol only. All numbers are big-endian.
"""

import base64
import http.client
import quopri
from collections.abc import Callable, Iterator
from struct import pack, unpack
from typing import Final
from urllib.parse import SplitResult, unquote_to_bytes

from django_keyspace.exceptions import TransportError
from django_keyspace.protocol.kyoto_report import NEVER_S
from django_keyspace.tools.importers.base import (
    CONNECT_TIMEOUT_S,
    KeyListingSource,
    Page,
    Row,
    Stream,
    address_of,
    database_of,
)

PORT: Final = 1978
_KYOTO_GET_BULK: Final = b"\xba"
_TOKYO_MGET = b"\xc8\x31"
_TOKYO_KEYS = b"\xc8\x58"
_TOKYO_COUNT = b"\xc8\x80"
_REQUEST_KEYS: Final = 100
"""These servers build the whole answer before they send it."""
_DECODERS: Final[dict[str, Callable[[bytes], bytes]]] = {
    "B": base64.b64decode,
    "U": unquote_to_bytes,
    "Q": quopri.decodestring,
    "": bytes,
}


class KyotoSource(KeyListingSource):
    """Reads one database of a Kyoto Tycoon."""

    request_keys = _REQUEST_KEYS

    def __init__(self, url: str, parts: SplitResult) -> None:
        self._parts = parts
        self._number = database_of(parts)
        self._address = address_of(parts, PORT)
        self._call("status")
        self._stream = Stream(self._address)

    def _call(self, procedure: str, **arguments: str) -> Iterator[tuple[bytes, bytes]]:
        """Call a procedure of the HTTP interface for this database, and return the names and values in its reply."""
        connection = http.client.HTTPConnection(*self._address, timeout=CONNECT_TIMEOUT_S)
        body = "".join(f"{name}\t{value}\n" for name, value in {"DB": str(self._number), **arguments}.items())
        try:
            headers = {"Content-Type": "text/tab-separated-values"}
            connection.request("POST", f"/rpc/{procedure}", body.encode(), headers)
            response = connection.getresponse()
            data = response.read()
        finally:
            connection.close()
        # "colenc" names the encoding of the reply's columns: base64, URL encoding, quoted-printable, or none.
        content_type, _, encoding = response.getheader("Content-Type", "").partition("colenc=")
        if response.status != http.client.OK or "tab-separated" not in content_type:
            raise TransportError(
                f"Kyoto Tycoon refuses {procedure} of database {self._number}: HTTP {response.status} {data!r:.200}. Nothing was "
                "imported. Check that the server has this database."
            )
        decode = _DECODERS[encoding.strip()]
        pairs = (line.partition(b"\t") for line in data.splitlines() if line)
        return ((decode(name), decode(value)) for name, _, value in pairs)

    def _all_keys(self) -> list[bytes]:
        # The reply has an underscore before each key, to tell the keys from its other fields.
        return [name[1:] for name, _ in self._call("match_prefix", prefix="") if name[:1] == b"_"]

    def _read_rows(self, keys: list[bytes], page: Page) -> Iterator[Row]:
        """Fetch records with the binary command ``get_bulk``.

        The request has flags, a count, and each key after its database and size. The reply has a count, and for each
        record its database, the sizes of its key and value, its expiry, the key, and the value.
        """
        request = [pack("!HI", self._number, len(key)) + key for key in keys]
        self._stream.send(_KYOTO_GET_BULK + pack("!II", 0, len(keys)) + b"".join(request))
        magic = self._stream.read(1)
        if magic != _KYOTO_GET_BULK:
            raise TransportError(f"Kyoto Tycoon refuses to send values: it answers {magic!r}.")
        for _ in range(unpack("!I", self._stream.read(4))[0]):
            _, key_bytes, value_bytes, expires_s = unpack("!HIIq", self._stream.read(18))
            key = self._stream.read(key_bytes)
            value = self._stream.read(value_bytes)
            # A key expires once the clock's second is greater than its expiration time.
            yield Row(key, value, (expires_s + 1) * 1000 if expires_s < NEVER_S else None)

    def close(self) -> None:
        """Close the connection."""
        self._stream.close()


class TokyoSource(KeyListingSource):
    """Reads a Tokyo Tyrant, which has no expiries."""

    request_keys = _REQUEST_KEYS

    def __init__(self, url: str, parts: SplitResult) -> None:
        self._parts = parts
        self._stream = Stream(address_of(parts, PORT))
        self._ask(_TOKYO_COUNT)
        self._stream.read(8)

    def _ask(self, request: bytes) -> None:
        """Send a request, and check the code that its answer begins with."""
        self._stream.send(request)
        code = self._stream.read(1)
        if code != b"\0":
            raise TransportError(f"Tokyo Tyrant refuses the command {request[1]:#04x}: it answers {code!r}.")

    def _all_keys(self) -> list[bytes]:
        self._ask(_TOKYO_KEYS + pack("!Ii", 0, -1))
        (number,) = unpack("!I", self._stream.read(4))
        return [self._stream.read(unpack("!I", self._stream.read(4))[0]) for _ in range(number)]

    def _read_rows(self, keys: list[bytes], page: Page) -> Iterator[Row]:
        request = [pack("!I", len(key)) + key for key in keys]
        self._ask(_TOKYO_MGET + pack("!I", len(keys)) + b"".join(request))
        for _ in range(unpack("!I", self._stream.read(4))[0]):
            key_bytes, value_bytes = unpack("!II", self._stream.read(8))
            yield Row(self._stream.read(key_bytes), self._stream.read(value_bytes))

    def close(self) -> None:
        """Close the connection."""
        self._stream.close()
