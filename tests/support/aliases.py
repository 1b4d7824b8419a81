"""The settings of the aliases and clients that shared fixtures make.

They differ from the defaults, because code that forgets a database, a prefix or a version is right on the defaults.
"""

from typing import Any

DATABASE = 5
KEY_PREFIX = "shop"
VERSION = 12
KEY_SETTINGS = {"KEY_PREFIX": KEY_PREFIX, "VERSION": VERSION}
BOTH_KINDS = {"defaults": {}, "awkward": {**KEY_SETTINGS, "OPTIONS": {"database": DATABASE}}}
"""The settings for tests of fast paths, which also run with the defaults that most sites have."""


def alias_params(**options: Any) -> dict[str, Any]:
    """Return the settings of such an alias, apart from its backend and location."""
    return {**KEY_SETTINGS, "OPTIONS": {"database": DATABASE, "model_prefix": "", **options}}


def full_key(key: str) -> str:
    """Return the key under which such an alias stores a value."""
    return f"{KEY_PREFIX}:{VERSION}:{key}"
