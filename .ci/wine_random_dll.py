"""Writes ``bcryptprimitives.dll``, which Windows has and wine 8 lacks: ``python wine_random_dll.py PATH``.

Extension modules written in Rust, such as blake3, import ``ProcessPrng`` from it. This library has no code. Its export
table forwards that name to ``RtlGenRandom``, which takes the same arguments.
"""

import struct
import sys
from pathlib import Path

BLOCK = 0x200
ADDRESS = 0x1000
"""Where the only section is loaded, relative to the library's base."""


def export_table() -> bytes:
    texts = [b"bcryptprimitives.dll\0", b"ProcessPrng\0", b"advapi32.SystemFunction036\0"]
    library, name, target = (ADDRESS + 50 + len(b"".join(texts[:count])) for count in range(3))
    directory = struct.pack("<12x7I", library, 1, 1, 1, ADDRESS + 40, ADDRESS + 44, ADDRESS + 48)
    return directory + struct.pack("<IIH", target, name, 0) + b"".join(texts)


def headers(table_bytes: int) -> bytes:
    dos = struct.pack("<2s58xI", b"MZ", 64)
    coff = struct.pack("<4sHH12xHH", b"PE", 0x8664, 1, 240, 0x2022)  # x86-64, one section, a DLL
    image = struct.pack("<H22xQIIH6xH6xII", 0x20B, 0x1_8000_0000, ADDRESS, BLOCK, 6, 6, 2 * ADDRESS, BLOCK)
    directories = struct.pack("<4xHH36xIII120x", 3, 0x160, 16, ADDRESS, table_bytes)  # of 16, only the exports are used
    section = struct.pack("<8s4I12xI", b".edata", table_bytes, ADDRESS, BLOCK, BLOCK, 0x4000_0040)  # readable data
    return dos + coff + image + directories + section


if __name__ == "__main__":
    table = export_table()
    Path(sys.argv[1]).write_bytes(headers(len(table)).ljust(BLOCK, b"\0") + table.ljust(BLOCK, b"\0"))
