"""Warns a durable alias of records that bulk calls have left under the value of an enum member.

The text of a member of ``class Key(str, Enum)`` is ``Key.PRICES``, and its value may be ``prices``. Every call makes its key
from the text, as Django does. Up to 0.14, bulk calls made it from the value.
"""

import logging
from collections.abc import Iterable
from typing import Final

from django_keyspace._utils.quoting import without_passwords
from django_keyspace.backend.config.options import Config

logger = logging.getLogger("django_keyspace.backend")

_warned: Final[set[tuple[str, int, str]]] = set()


def warn_of_member_keys(keys: Iterable[object], config: Config, key_prefix: str) -> None:
    """Log a warning if a key is a ``str`` subclass whose text differs from its value, once for each alias in a process."""
    # In tests, name the site's store and not the temporary one.
    site_config = config.as_written
    alias = (site_config.location, site_config.database, key_prefix)
    if alias in _warned:
        return
    for key in keys:
        if type(key) is str or not isinstance(key, str):
            continue
        text = f"{key}"
        value = str.__str__(key)
        if text == value:
            continue
        _warned.add(alias)
        logger.warning(
            "A bulk call on the durable cache at %s (database %d) got a %s as a key. Like single calls, it uses the key %r. "
            "Records that set_many() or set_bulk() stored with django-keyspace 0.14 or earlier are still under %r. "
            "Pass the member's .value to reach them, or move them with rename(). See Upgrading in the manual.",
            without_passwords(site_config.location),
            site_config.database,
            type(key).__name__,
            text,
            value,
        )
        return
