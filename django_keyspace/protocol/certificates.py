"""Sets one certificate policy for all Python versions, and reads the validity periods and checksums of certificates."""

from __future__ import annotations

import hashlib
import os
import re
import ssl
from datetime import UTC, datetime
from typing import Final, NamedTuple

WARN_S: Final = 14 * 86_400
"""A certificate gets a warning this long before it expires."""
WARN_PART: Final = 0.2
"""For a short-lived certificate, the warning starts when this fraction of its lifetime is left."""

_PEM: Final = re.compile(r"(?<![#; ])-----BEGIN CERTIFICATE-----.+?-----END CERTIFICATE-----", re.DOTALL)
"""Like OpenSSL, this skips a certificate that was commented out."""
_SEQUENCE: Final = 0x30
_VERSION: Final = 0xA0
_UTC_TIME: Final = 0x17


class Validity(NamedTuple):
    """The validity of a certificate, in seconds since the epoch."""

    begin_s: float
    end_s: float

    def ending(self) -> str | None:
        """Return "ends in 5 days" or "has ended" if the certificate needs renewing, and otherwise None."""
        left_s = self.end_s - datetime.now(UTC).timestamp()
        lifetime_s = self.end_s - self.begin_s
        if left_s >= min(WARN_S, WARN_PART * lifetime_s):
            return None
        if left_s <= 0:
            return "has ended"
        if left_s < 2 * 86_400:
            return f"ends in {left_s / 3600:.1f} hours"
        return f"ends in {left_s / 86_400:.0f} days"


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
        return [_validity(der) for der in _certificates_in(path)]
    except (ValueError, IndexError):
        return []


def checksum_of(path: str) -> str:
    """Return a checksum of the certificates in a PEM file. Their order, repetitions and comments do not count."""
    certificates = sorted(set(_certificates_in(path)))
    return hashlib.sha256(b"".join(certificates)).hexdigest()


def _certificates_in(path: str) -> list[bytes]:
    if not os.path.isfile(path):
        return []  # a pipe can be read only once
    try:
        with open(path, encoding="ascii", errors="replace") as file:
            blocks = _PEM.findall(file.read())
        return [ssl.PEM_cert_to_DER_cert(block) for block in blocks]
    except (OSError, ValueError):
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
