"""Formats tables for terminals, logs and spreadsheets, and numbers for display.

Anyone who can write a key controls what a table shows. So every cell is plain text: escape sequences, line breaks and
bidirectional marks are shown, not interpreted.
"""

import csv
import io
import unicodedata
from collections.abc import Sequence
from typing import Final

_TIME_UNITS: Final = ((86_400, "d"), (3_600, "h"), (60, "m"))
_FORMULAS: Final = ("=", "+", "-", "@", "\t", "\r")
"""Spreadsheets treat cells with these first characters as formulas."""


def plain(text: str) -> str:
    """Return text that is safe for a terminal: characters that are not printable become Python escapes."""
    if type(text) is str and text.isprintable():  # a subclass such as SafeString would not be escaped in HTML
        return text
    return "".join(
        character if character.isprintable() else character.encode("unicode_escape", "surrogatepass").decode("ascii")
        for character in text
    )


def table(heads: Sequence[str], rows: Sequence[Sequence[str]]) -> list[str]:
    """Return the lines of a table. Columns that hold only numbers are right-aligned."""
    rows = [[plain(cell) for cell in row] for row in rows]
    columns = list(zip(heads, *rows, strict=True))
    widths = [max(map(_width, column)) for column in columns]
    right_aligned = [all(_looks_numeric(cell) for cell in column[1:]) for column in columns]
    lines = []
    for cells in [heads, *rows]:
        padded_cells = [
            _pad(cell, width, right) for cell, width, right in zip(cells, widths, right_aligned, strict=True)
        ]
        lines.append("  ".join(padded_cells).rstrip())
    return lines


def csv_line(cells: Sequence[str]) -> str:
    """Return a CSV line. Text that a spreadsheet would treat as a formula gets a leading apostrophe."""
    out = io.StringIO()
    safe = [plain(cell) for cell in cells]
    csv.writer(out, lineterminator="").writerow(
        [f"'{cell}" if cell.startswith(_FORMULAS) and not _is_number(cell) else cell for cell in safe]
    )
    return out.getvalue()


def _pad(cell: str, width: int, to_right: bool) -> str:
    blank = " " * (width - _width(cell))
    return blank + cell if to_right else cell + blank


def _width(text: str) -> int:
    """Return the width of a text on a terminal, in columns."""
    if text.isascii():
        return len(text)
    return sum(
        0 if unicodedata.combining(character) else 2 if unicodedata.east_asian_width(character) in "WF" else 1
        for character in text
    )


def _looks_numeric(cell: str) -> bool:
    return not cell.strip("0123456789,.- ")


def _is_number(cell: str) -> bool:
    try:
        float(cell)
    except ValueError:
        return False
    return True


def size(number_bytes: float) -> str:
    """Return a number of bytes for display, such as ``1.5 GiB``."""
    for unit in ("B", "KiB", "MiB", "GiB"):
        if number_bytes < 1024:
            return f"{number_bytes:.0f} {unit}" if unit == "B" else f"{number_bytes:.1f} {unit}"
        number_bytes /= 1024
    return f"{number_bytes:.1f} TiB"


def duration(milliseconds: float) -> str:
    """Return a duration for display in its two largest units, such as ``2 h 5 m``. Below a minute, it is in seconds."""
    seconds = int(milliseconds // 1000)
    parts: list[str] = []
    for length_s, unit in _TIME_UNITS:
        if seconds >= length_s or parts:
            parts.append(f"{seconds // length_s} {unit}")
            seconds %= length_s
    return " ".join(parts[:2]) if parts else f"{milliseconds / 1000:.0f} s"


def counted(number: int, noun: str) -> str:
    """Return ``1 record`` or ``2 records``. In a phrase, the last word takes the plural."""
    if number != 1:
        noun = f"{noun[:-1]}ies" if noun.endswith("y") and noun[-2] not in "aeo" else f"{noun}s"
    return f"{number:,} {noun}"
