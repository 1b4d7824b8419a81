"""Sets one certificate policy for all Python versions, and reads the validity periods of certificates."""

from __future__ import annotations

import re
import ssl
from datetime import UTC, datetime
from typing import Final, NamedTuple

_PEM: Final = re.compile(r"(?<![#; ])-----BEGIN CERTIFICATE-----.+?-----END CERTIFICATE-----", re.DOTALL)
"""Like OpenSSL, this skips a certificate that was commented out."""
_SEQUENCE: Final = 0x30
_VERSION: Final = 0xA0
_UTC_TIME: Final = 0x17


class Validity(NamedTuple):
    """The validity of a certificate, in seconds since the epoch."""

    begin_s: float
    end_s: float


def set_policy(context: ssl.SSLContext) -> None:
    """Make a context accept the same certificates on all versions of Python.

    By default, Python 3.13 refuses certificates of private authorities that lack fields of RFC 5280. It also trusts
    intermediate authorities in the given file. Earlier versions do neither. This policy accepts whatever any version
    accepts.
    """
    context.verify_flags &= ~ssl.VerifyFlags.VERIFY_X509_STRICT
    context.verify_flags |= ssl.VerifyFlags.VERIFY_X509_TRUSTED_FIRST | ssl.VerifyFlags.VERIFY_X509_PARTIAL_CHAIN


def validity_of(path: str) -> list[Validity]:
    """Return the validity of each certificate in a PEM file; empty if it cannot be read."""
    try:
        with open(path, encoding="ascii", errors="replace") as file:
            blocks = _PEM.findall(file.read())
        return [_validity(ssl.PEM_cert_to_DER_cert(block)) for block in blocks]
    except (OSError, ValueError, IndexError):
        return []


def _validity(der: bytes) -> Validity:
    """Return the field ``validity`` of a certificate: RFC 5280, section 4.1."""
    _, at, _ = _element(der, 0)  # Certificate
    _, at, _ = _element(der, at)  # TBSCertificate
    tag, _, end = _element(der, at)
    if tag == _VERSION:
        at = end
    for _ in ("serial number", "signature", "issuer"):
        at = _element(der, at)[2]
    tag, at, _ = _element(der, at)
    if tag != _SEQUENCE:
        raise ValueError("This is not a certificate.")
    begin_s, at = _time(der, at)
    return Validity(begin_s, _time(der, at)[0])


def _time(der: bytes, at: int) -> tuple[float, int]:
    tag, begin, end = _element(der, at)
    text = der[begin:end].decode("ascii")
    if tag == _UTC_TIME:
        text = ("19" if text[0] >= "5" else "20") + text
    return datetime.strptime(text, "%Y%m%d%H%M%SZ").replace(tzinfo=UTC).timestamp(), end


def _element(der: bytes, at: int) -> tuple[int, int, int]:
    """Return the tag of a DER element, and the start and end of its content."""
    size = der[at + 1]
    begin = at + 2
    if size & 0x80:
        count = size & 0x7F
        size = int.from_bytes(der[begin : begin + count], "big")
        begin = begin + count
    return der[at], begin, begin + size
