"""Reads Lua source files."""

import os
from collections.abc import Iterable
from typing import Any, Final

from django_keyspace._utils.textfiles import read_text
from django_keyspace.exceptions import ConfigurationError
from django_keyspace.operations.arguments import SCRIPT_NAME_CHARACTERS_MAX

type Source = tuple[str, str]
"""A name for messages, and the text."""

FILE_BYTES_MAX: Final = 1_000_000


def read_sources(paths: Iterable[Any]) -> list[Source]:
    """Return the text of script files.

    Arguments:
        paths: files, or folders whose ``*.lua`` files are read in name order.
    Raises:
        ConfigurationError: a file or folder cannot be read, or a file is not text.
    """
    sources: list[Source] = []
    for path in paths:
        path = os.fspath(path)
        if os.path.isdir(path):
            sources += read_sources(_scripts_in(path))
        else:
            source_name = os.path.basename(path)[:SCRIPT_NAME_CHARACTERS_MAX]
            text = read_text(path, "The script", FILE_BYTES_MAX)
            sources.append((source_name, text))
    return sources


def _scripts_in(folder: str) -> list[str]:
    """Return the paths of a folder's scripts, in name order."""
    try:
        names = os.listdir(folder)
    except OSError as error:
        reason = error.strerror or error
        raise ConfigurationError(f"The folder of scripts {folder} cannot be read: {reason}.") from error
    return [os.path.join(folder, name) for name in sorted(names) if _is_script(name)]


def _is_script(file_name: str) -> bool:
    # macOS writes a hidden ._name.lua beside each file on other filesystems.
    return file_name.lower().endswith(".lua") and not file_name.startswith(".")
