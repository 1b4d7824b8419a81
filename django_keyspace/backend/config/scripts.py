"""Reads the Lua files that ``settings.KEYSPACE["SCRIPTS"]`` names.

A cache sends its scripts along with each call, so they behave the same on a folder and on a node, and a new leader
needs no setup. A node may have scripts of its own as well, for clients that have none.
"""

import os
from functools import lru_cache
from typing import Any

from django.conf import settings
from django.core.signals import setting_changed

from django_keyspace.exceptions import ConfigurationError
from django_keyspace.scripting import Source, read_sources


@lru_cache(maxsize=1)
def configured_sources() -> tuple[Source, ...]:
    """The scripts of ``settings.KEYSPACE["SCRIPTS"]``: a path or a list of paths, of files or folders of ``.lua`` files.

    Raises:
        ConfigurationError: one cannot be read.
    """
    if not settings.configured:  # a Keyspace or Kyoto Tycoon client, used without Django
        return ()
    paths = getattr(settings, "KEYSPACE", {}).get("SCRIPTS", ())
    if isinstance(paths, str | os.PathLike):
        paths = [paths]
    if not _is_list_of_paths(paths):
        raise ConfigurationError('settings.KEYSPACE["SCRIPTS"] must be a path to Lua files, or a list of such paths.')
    return tuple(read_sources(paths))


def _is_list_of_paths(paths: object) -> bool:
    if not isinstance(paths, list | tuple):
        return False
    return all(isinstance(path, str | os.PathLike) for path in paths)


def _forget_sources(*, setting: str, **kwargs: Any) -> None:
    if setting == "KEYSPACE":
        configured_sources.cache_clear()


setting_changed.connect(_forget_sources)
