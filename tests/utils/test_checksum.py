"""Checksums are those of zlib, whichever library computes them: records and journals outlive an installation."""

import zlib

import pytest

from django_keyspace._utils.checksum import crc32


@pytest.mark.parametrize("size_bytes", [0, 1, 100, 5_000, 100_000])
def test_checksums_are_those_of_zlib(size_bytes: int) -> None:
    data = bytes(number * 7 & 255 for number in range(size_bytes))
    assert crc32(data) == zlib.crc32(data)
    assert crc32(memoryview(data), 12) == zlib.crc32(data, 12)
    assert crc32(bytearray(data), crc32(data)) == zlib.crc32(data * 2)
