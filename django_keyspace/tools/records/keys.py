"""Keys and values as a command's user names them: the site's own with ``--alias``, stored ones with ``--location``."""

import os
from argparse import ArgumentParser
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

from django_keyspace.backend.aliases import keyspace_cache
from django_keyspace.backend.cache import KeyspaceCache
from django_keyspace.backend.config.options import Config, make_config
from django_keyspace.backend.tagging import tag_store
from django_keyspace.backend.values.codec import Codec, Unreadable
from django_keyspace.backend.values.collection_items import decode_field, decode_member
from django_keyspace.exceptions import InvalidArgument, InvalidKey, NotSupported, WrongType
from django_keyspace.operations import Value, check_key
from django_keyspace.operations.collections import uncounted_read
from django_keyspace.operations.range_scans import RangeCount
from django_keyspace.operations.steps import run_steps
from django_keyspace.store.collections import length_of, size_of
from django_keyspace.store.records.tag_records import (
    UNCOUNTED_KEY,
    inner_record,
    is_current,
    is_tagged,
    tag_key,
    tag_keys,
    tag_names,
)
from django_keyspace.tools.output.value_display import INVALIDATED, NOT_READ, DisplayedValue, show, show_items
from django_keyspace.tools.targets import Target, target_from
from django_keyspace.tools.transfer.collection_copy import CollectionChanged, is_collection, portions
from django_keyspace.tools.transfer.record_pages import Database

_MEMBERS_SHOWN: Final = 100
TYPES: Final[dict[str, Callable[[str], Any]]] = {
    "text": str,
    "integer": int,
    "float": float,
    "bytes": os.fsencode,
    "boolean": lambda text: {"true": True, "false": False}[text.lower()],
}
"""Converters for the choices of ``--type``."""


@dataclass(frozen=True, slots=True)
class Row:
    """A key of a listing and its record."""

    key: str
    shown: DisplayedValue


class Keys:
    """Keys and values of one database.

    Arguments:
        target: the store or nodes that hold them.
        cache: the site's alias, None for stored keys.
        database: the number of the database; None: the one that the alias or the location names.
    """

    def __init__(self, target: Target, cache: KeyspaceCache | None, database: int | None = None) -> None:
        self.target = target
        self.database = target.database if database is None else database
        self._cache = cache
        self._execute = target.engine.execute

    # --- Names and values ---------------------------------------------------------------------------------------------

    def stored(self, key: str) -> bytes:
        """The store's key. Raises :class:`InvalidKey`."""
        if self._cache is not None:
            return self._cache._key(key, None)
        encoded = _encoded(key)
        check_key("key", encoded)
        return encoded

    def stored_prefix(self, prefix: str) -> bytes:
        """Return the prefix of the stored keys."""
        return _encoded(prefix) if self._cache is None else self._cache._prefix_key(prefix, None)

    def named(self, key: bytes) -> str:
        """Return the site's name of a stored key, or else the whole key, decoded with ``surrogateescape``."""
        if self._cache is not None and self._is_own(key):
            return self._cache._user_key(key, None)
        return key.decode(errors="surrogateescape")

    def _is_own(self, key: bytes) -> bool:
        """Return whether a stored key begins with the alias's ``KEY_PREFIX`` and ``VERSION``."""
        try:
            return key.startswith(self.stored_prefix(""))
        except NotSupported:  # a KEY_FUNCTION has no known prefix
            return False

    def spelling_hint(self, text: str) -> str:
        """Return advice if an alias was given a key in its stored form, as ``keyspace_top`` shows it; otherwise ""."""
        name = self.named(_encoded(text))
        return "" if name == text else f"The alias adds its own prefix and version: write {name!r} instead of {text!r}."

    def models_hint(self) -> str:
        """Return advice if the database also holds key-value models, which have no keys here; otherwise ""."""
        if not self.target.status()["model_records_by_database"][self.database]:
            return ""
        return "Model instances are stored separately from these keys. Use keyspace_dump_models to see them."

    def database_warning(self) -> str:
        """Return a warning if ``--database`` overrides the database of the alias or the location; otherwise ""."""
        target = self.target
        if not target.names_database or self.database == target.database:
            return ""
        subject = f"The alias {target.alias!r}" if target.alias else "The location"
        owning_aliases = [repr(alias) for alias, database in target.aliases().items() if database == self.database]
        return (
            f"{subject} uses database {target.database}, but --database selects database {self.database}"
            f"{', which belongs to ' if owning_aliases else ''}{', '.join(owning_aliases)}. "
            "To use an alias's own database, give only --alias."
        )

    def encode(self, value: Any) -> Value:
        """Encode a value as the site would store it, or without an alias as a non-evictable one."""
        if self._cache is not None:
            return self._cache._encode(value)
        return Codec(_CONFIG_WITHOUT_ALIAS).encode(value)

    def show(self, record: bytes, now_ms: int) -> DisplayedValue:
        """Decode a record for display. A tagged value is decoded only if none of its tags was invalidated."""
        decode = None if self._cache is None else self._decode
        if not is_tagged(record):
            return show(record, now_ms, decode)
        displayed = replace(show(record, now_ms), kind=INVALIDATED, tags=tuple(tag_names(record)))
        if not is_current(record, self._tag_records(tag_keys(record))):
            return displayed
        displayed_inner = show(inner_record(record), now_ms, decode)
        return replace(displayed, kind=displayed_inner.kind, value=displayed_inner.value)

    def _show_with_members(self, key: bytes, record: bytes, now_ms: int) -> DisplayedValue:
        """Like :meth:`show`, but for a collection, also read its size and its first members."""
        displayed = self.show(record, now_ms)
        if not is_collection(record):
            return displayed
        displayed = replace(displayed, size_bytes=size_of(record), length=length_of(record))
        try:
            if displayed.kind == "zset":
                # A sorted set is shown from its lowest score.
                range_arguments = [key, b"0", b"%d" % (_MEMBERS_SHOWN - 1), b"WITHSCORES"]
                pairs = self._execute(*uncounted_read(self.database, "zrange", range_arguments))
                return replace(displayed, value=[(decode_member(member), score) for member, score in pairs])
            _, words = next(portions(Database(self._execute, self.database), key, displayed.kind))
        # The site has deleted or replaced the collection since its record was read.
        except CollectionChanged, WrongType:
            return displayed
        decode = None if self._cache is None else self._decode
        if displayed.kind == "hash":
            # The words of a hash are its fields and values in turn.
            names = map(decode_field, words[::2][:_MEMBERS_SHOWN])
            values = show_items(words[1::2][:_MEMBERS_SHOWN], decode)
            return replace(displayed, value=dict(zip(names, values, strict=True)))
        return replace(displayed, value=show_items(words[:_MEMBERS_SHOWN], decode))

    def _tag_records(self, keys: list[bytes]) -> list[bytes | None]:
        """Return the record of each tag key, or None. The extra key keeps this read out of the hit ratio."""
        return list(self._execute("get_many", self.database, [*keys, UNCOUNTED_KEY])[:-1])

    def _decode(self, record: bytes) -> Any:
        if self._cache is None:
            return NOT_READ
        try:
            return self._cache._decode(record)
        except Unreadable:
            return NOT_READ

    def invalidate(self, tags: Sequence[str], key_prefix: str = "") -> set[str]:
        """Invalidate tags, and return those that were in use. An alias supplies its own ``key_prefix``.

        Unlike the cache's method, this raises during an outage, since a command cannot retry later.
        """
        keys = [tag_key(key_prefix if self._cache is None else str(self._cache.key_prefix), tag) for tag in tags]
        records = self._tag_records(keys)
        run_steps(tag_store.invalidate(self.database, keys), lambda call: self._execute(*call))
        return {tag for tag, record in zip(tags, records, strict=True) if record is not None}

    # --- Reading ------------------------------------------------------------------------------------------------------

    def now_ms(self) -> int:
        """The store's clock."""
        return int(self._execute("status")["log_time_ms"])

    def get(self, key: str) -> DisplayedValue | None:
        """Return the value of a key, or None if it is missing or invalidated."""
        displayed = self.read(self.stored(key), self.now_ms())
        return None if displayed is None or displayed.kind == INVALIDATED else displayed

    def read(self, stored: bytes, now_ms: int) -> DisplayedValue | None:
        """Return the value of a stored key. This does not change the hit ratio."""
        record = Database(self._execute, self.database).records([stored]).get(stored)
        return None if record is None else self._show_with_members(stored, record, now_ms)

    def rows(self, prefix: str) -> Iterator[Row]:
        """Keys that begin with a prefix, in order, and their records."""
        now_ms = self.now_ms()
        for key, record in Database(self._execute, self.database).rows(self.stored_prefix(prefix)):
            yield Row(self.named(key), self._show_with_members(key, record, now_ms))

    def count(self, prefix: str) -> int:
        """Return the number of keys that begin with a prefix."""
        return self.count_stored(self.stored_prefix(prefix))

    def count_stored(self, prefix: bytes) -> int:
        """Return the number of keys that begin with a stored prefix."""
        total = RangeCount(self.database, prefix)
        for call in total:
            total.take(self._execute(*call))
        return total.number


_CONFIG_WITHOUT_ALIAS: Final[Config] = make_config(os.devnull, {"evictable": False, "serializer": "json"})
"""The codec's settings with ``--location``."""


def _encoded(text: str) -> bytes:
    """Return the bytes of a command-line argument, even if it is not valid text."""
    try:
        return text.encode("utf-8", "surrogateescape")
    except UnicodeEncodeError as error:
        raise InvalidKey(f"The key {text!r:.80} has no UTF-8 form: {error}. Nothing was changed.") from error


def invalidation_sentence(tag: str, *, was_used: bool) -> str:
    """Return the result of an invalidation, in words that expose a misspelled tag."""
    return f"The tag {tag} was invalidated{'' if was_used else ', but no current value had it'}."


def add_database_argument(parser: ArgumentParser) -> None:
    """Add the flag that selects a database of the store."""
    parser.add_argument(
        "--database", type=int, metavar="N", help="Database number (default: that of the alias or the location)."
    )


def keys_from(options: Mapping[str, Any], *, may_be_new: bool = False) -> Keys:
    """Return the keys that a command's options select, with the flags of ``add_target_arguments`` and ``--database``.

    Arguments:
        may_be_new: whether the folder of an alias may be created.
    Raises:
        CommandError: the target does not exist.
        InvalidArgument: it has no such database.
    """
    target = target_from(options, may_be_new=may_be_new)
    database = options.get("database")
    if database is not None:
        database_count = len(target.engine.execute("status")["records_by_database"])
        if not 0 <= database < database_count:
            raise InvalidArgument(f"There is no database {database}. The databases are 0 to {database_count - 1}.")
    cache = None if options.get("location") else keyspace_cache(options.get("using") or "default")
    return Keys(target, cache, database)
