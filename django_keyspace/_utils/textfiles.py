"""Reads hand-edited text files.

Editors on Windows start a UTF-8 file with a byte-order mark, which is not part of the text. UTF-16 and legacy code pages are
refused, because a wrong guess would change the text.
"""

import os
import re
from typing import Final

from django_keyspace.exceptions import ConfigurationError

BYTES_MAX: Final = 1_000_000
_UTF8_BOM: Final = b"\xef\xbb\xbf"
_COMMENT: Final = re.compile(rb"(#|;|//).*\s.*|[#;/]+")
_CONTROL_CHARACTER: Final = re.compile(rb"[\0-\x08\x0e-\x1f]")


def read_text(path: str | os.PathLike[str], what: str, bytes_max: int = BYTES_MAX) -> str:
    """Return the text of a file, without a byte-order mark.

    Arguments:
        path: the file.
        what: its name in messages, such as ``The script``.
        bytes_max: the largest size.
    Raises:
        ConfigurationError: it cannot be read, is too large, or is not UTF-8.
    """
    name = f"{what} {os.fspath(path)}"
    try:
        with open(path, "rb") as file:
            # One more byte reveals a file that is too large, without reading all of it.
            data = file.read(bytes_max + 1)
    except OSError as error:
        raise ConfigurationError(f"{name} cannot be read: {error.strerror or error}.") from error
    if len(data) > bytes_max:
        raise ConfigurationError(f"{name} has more than {bytes_max:,} bytes.")
    return decode_text(data, name)


def decode_text(data: bytes, name: str) -> str:
    """Return UTF-8 as text, without a byte-order mark.

    Raises:
        ConfigurationError: it is not UTF-8. The message begins with ``name``.
    """
    try:
        text = data.removeprefix(_UTF8_BOM).decode()
    except UnicodeDecodeError as error:
        line_number = error.object.count(b"\n", 0, error.start) + 1
        raise ConfigurationError(
            f"{name} is not UTF-8: line {line_number:,} has the byte {error.object[error.start]:#04x}. Save it as UTF-8."
        ) from error
    # UTF-16 without a byte-order mark can be valid UTF-8, but it has null bytes.
    if "\0" in text:
        raise ConfigurationError(f"{name} is not text: it has null bytes. If it is UTF-16, save it as UTF-8.")
    return text


def plain_secret(secret: bytes) -> bytes:
    """Return a secret without what editors add: a byte-order mark, and spaces and line breaks at the ends."""
    return secret.removeprefix(_UTF8_BOM).strip()


def without_comments(secret: bytes) -> bytes:
    """Return the content of a file with a secret or password, without its comment lines.

    Text without comments is returned unchanged, and so is binary data, which is recognized by its control characters.

    A comment starts with ``#``, ``;`` or ``//``. Generated passwords may start like that too, so a single word is not a
    comment if it is the only line or starts with ``//``.
    """
    if _CONTROL_CHARACTER.search(secret):
        return secret
    lines = [line for line in map(bytes.strip, secret.split(b"\n")) if line]
    is_only_line = len(lines) == 1
    secret_lines = [line for line in lines if not _is_comment(line, is_only_line=is_only_line)]
    return secret if secret_lines == lines else b"\n".join(secret_lines)


def _is_comment(line: bytes, *, is_only_line: bool) -> bool:
    if _COMMENT.fullmatch(line):
        return True
    return not is_only_line and line.startswith((b"#", b";"))
