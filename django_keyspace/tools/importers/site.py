"""Imports the database of a Django site, which holds its caches' keys, those of its Redis client, and Celery's.

A cache key has the form ``KEY_PREFIX:VERSION:name``, which tells the alias that reads it. An alias's *predecessor* is
the cache that it replaces. The *main* alias is the one that ``--alias`` names, or else ``default``. It also gets the
keys that are no cache's. A *route* is a pair of the importer that writes a row, and the row as that importer should get
it.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Generator, Iterable, Iterator
from contextlib import closing
from dataclasses import replace
from itertools import islice
from typing import Final

from django.conf import settings
from django.core.cache.backends.base import default_key_func

from django_keyspace.backend import DjangoRedisCache
from django_keyspace.backend.aliases import keyspace_cache, valid_configs
from django_keyspace.sessions import is_session_engine
from django_keyspace.tools.importers.base import Page, Row
from django_keyspace.tools.importers.values import NO_DECOMPRESSOR, SESSION_KEY, holds_pickle, lacks_decompressor
from django_keyspace.tools.importers.writer import Importer, ImportOptions, Tally
from django_keyspace.tools.output.tables import counted

CELERY: Final = "Celery's queues and results, which cannot be imported"
_CELERY_KEY: Final = re.compile(
    rb"celery-task(set)?-meta-|chord-unlock-|_kombu\.|\A(unacked|unacked_index|unacked_mutex)\Z|\Aredbeat:"
)
_CERTAIN_CACHE_KEY: Final = re.compile(
    rb"(|.*?(?=:\d+:(?:django\.contrib\.sessions\.|views\.decorators\.cache\.|template\.cache\.))):\d+:"
)
"""Matches a key with an empty ``KEY_PREFIX``, or one that Django itself has named. Captures the prefix."""
_SESSION_NAME: Final = re.compile(re.escape(SESSION_KEY) + rb"[a-z0-9_]{1,200}")
"""Matches the cache key of a session, without what the alias has added to it."""
_DEFAULT_VERSION: Final = b"1"
_WORDS_SAMPLED: Final = 200
_SERIALIZERS: Final = {"json": "json", "django-json": "json", "msgpack": "msgpack"}


def _session_alias() -> str | None:
    """Return the alias that holds the site's sessions, if any does."""
    return settings.SESSION_CACHE_ALIAS if ".cache" in settings.SESSION_ENGINE or is_session_engine() else None


def is_read_by_site(alias: str) -> bool:
    """Return whether the site surely reads an alias through Django's cache API, and not only through a node's other ports."""
    return isinstance(keyspace_cache(alias), DjangoRedisCache) or alias == _session_alias()


def _first_words(row: Row, form: str, number: int) -> list[bytes]:
    """Return the first words of a collection of the type ``form``, or an empty list for any other row."""
    if row.form != form or row.words is None:
        return []
    with closing(row.words()) as words:
        return list(islice(words, number))


def _is_celery_key(row: Row) -> bool:
    if _CELERY_KEY.search(row.key):
        return True
    first = b"".join(_first_words(row, "list", 1))  # a queue may have any name
    return first.startswith(b"{") and b'"delivery_tag"' in first and b'"delivery_info"' in first


class _Alias:
    """Recognizes the keys that the predecessor of an alias has written.

    Arguments:
        old_prefix: its ``KEY_PREFIX``; None if that is the same.
    """

    def __init__(self, name: str, old_prefix: str | None = None) -> None:
        self.name = name
        self.cache = keyspace_cache(name)
        self.version = str(self.cache.version).encode()
        self.has_key_function = self.cache.key_func is not default_key_func or self.cache._makes_keys
        self._old_prefix = (str(self.cache.key_prefix) if old_prefix is None else old_prefix).encode()
        self._key = re.compile(rb"%s:(\d+|%s):(.*)" % (re.escape(self._old_prefix), re.escape(self.version)), re.DOTALL)

    def version_of(self, key: bytes) -> bytes | None:
        """Return the version in one of its keys; None for other keys."""
        match = self._key.match(key)
        return match[1] if match else None

    def has_prefix(self, key: bytes) -> bool:
        """Return whether a key has the predecessor's ``KEY_PREFIX``. A ``KEY_FUNCTION`` may have put that anywhere."""
        if self.has_key_function and self._old_prefix:
            return self._old_prefix in key
        return self.version_of(key) is not None

    def surely_wrote(self, key: bytes) -> bool:
        """Return whether one of its keys is more than a lookalike. With the prefix ``shop``, ``shop:42:price`` may be."""
        return self.version_of(key) == self.version or bool(_CERTAIN_CACHE_KEY.match(key))

    def session_name(self, key: bytes) -> str | None:
        """Return the cache key of a session that it has written in its current version; None for other keys."""
        match = _SESSION_NAME.search(key)
        if match is None:
            return None
        name = match[0].decode()
        if self.has_key_function:
            written = self.cache.make_key(name).encode()
        else:
            written = b"%s:%s:%s" % (self._old_prefix, self.version, match[0])
        return name if key == written else None

    def is_pickled(self, row: Row) -> bool:
        """Return whether a value is a pickle. Decompresses no more than this alias could store."""
        return holds_pickle(row, self.cache._alias_state.codec.limit_bytes)

    def converted_hash(self, row: Row, version: bytes) -> Row:
        """Return a hash of django-redis 6 or earlier, which put the prefix before each field instead of the name."""
        head = b"%s:%s:" % (self._old_prefix, version)

        def words() -> Generator[bytes]:
            for index, word in enumerate(row.words() if row.words else ()):
                yield word if index % 2 else word.removeprefix(head)

        return replace(row, key=head + row.key, words=words)

    def stored_key(self, key: bytes, version: int | None) -> bytes:
        """Return the new name of one of its keys. ``version`` replaces the alias's."""
        match = self._key.match(key)
        if match is None or self.has_key_function:
            return key
        number, name = match.groups()
        if version is not None and number == self.version:
            number = b"%d" % version
        return b"%s:%s:%s" % (str(self.cache.key_prefix).encode(), number, name)


class SiteKeys:
    """The aliases that an import may write to.

    Arguments:
        alias: the one that was named; None for ``default``, the sessions' alias, and each ``DjangoRedisCache``.
        old_prefix: the ``--key-prefix`` flag.

    Attributes:
        main: the main alias, which recognizes keys by ``old_prefix`` if that is given.
        renamed: the same alias, recognizing keys by its current ``KEY_PREFIX``.
        has_client: whether the main alias is a ``DjangoRedisCache``, which offers a Redis client.
        sessions: the alias from which the site reads its sessions; None if that is none of this package's.
    """

    def __init__(self, alias: str | None, old_prefix: str | None) -> None:
        self.main = _Alias(alias or "default", old_prefix)
        self.renamed = _Alias(self.main.name)
        self.has_client = isinstance(self.main.cache, DjangoRedisCache)
        self._is_alias_named = alias is not None
        self._prefix_flag = old_prefix
        self._aliases = [self.main, *(_Alias(name) for name in valid_configs() if name != self.main.name)]
        by_name = {site_alias.name: site_alias for site_alias in self._aliases}
        self.sessions = by_name.get(_session_alias() or "")
        self._default = by_name.get("default")

    def moved_session(self, key: bytes) -> str | None:
        """Return the cache key of a session that the old default cache held, and that now has an alias of its own.

        Sessions under other prefixes are not moved, because they may be those of another site.
        """
        sessions = self.sessions
        default = self._default
        if sessions is None or default is None:  # one of them is another package's cache
            return None
        if sessions is default or not self.may_write(sessions, key):
            return None
        if sessions is self.main and self._prefix_flag not in (None, str(default.cache.key_prefix)):
            return None  # --key-prefix asks for other sessions than the default cache's
        if sessions.version_of(key) is not None and sessions.version != _DEFAULT_VERSION:
            return None  # the site may have raised that alias's VERSION to end these sessions
        return default.session_name(key)

    def is_foreign_session(self, key: bytes) -> bool:
        """Return whether ``--key-prefix`` applies to the sessions' alias, and a key is a session without that prefix."""
        if self._prefix_flag is None or self.main is not self.sessions:
            return False
        return SESSION_KEY in key and not self.main.has_prefix(key)

    def session_advice(self, key: bytes) -> str:
        """Return how to import a session that has not arrived in the sessions' alias; "" if no import can."""
        sessions = self.sessions
        if sessions is None:
            return ""
        is_from_default_cache = self._default is not None and self._default.session_name(key) is not None
        if is_from_default_cache or sessions.version_of(key) is not None:
            # --alias would send all other keys there too.
            remedy = "To bring them there, import without --alias and --raw."
        else:
            remedy = "Give it the KEY_PREFIX or KEY_FUNCTION that wrote them, and import without --alias and --raw."
        return f"The site reads its sessions from the alias {sessions.name!r}. {remedy}"

    def reader_of(self, key: bytes) -> _Alias | None:
        """Return the alias whose ``KEY_PREFIX`` a key has, or None.

        If several have it, the main alias wins. A session goes to the sessions' alias instead, unless an alias was
        named.
        """
        candidates = [alias for alias in self._aliases if alias.version_of(key) is not None]
        if SESSION_KEY in key and not self._is_alias_named:
            candidates.sort(key=lambda alias: alias is not self.sessions)
        return candidates[0] if candidates else None

    def may_write(self, alias: _Alias, key: bytes) -> bool:
        """Return whether a key may go to an alias. One that was not named must surely be the old reader's successor."""
        is_successor = isinstance(alias.cache, DjangoRedisCache) or (alias is self.sessions and SESSION_KEY in key)
        return alias is self.main or (is_successor and not self._is_alias_named)

    def survey(self, keys: Iterable[bytes]) -> tuple[bool, str | None]:
        """Find out from a source's keys whether it is this site's database.

        Returns:
            A pair. The first item is True if it is. Otherwise, the second item is the most common ``KEY_PREFIX`` among
            the cache keys that the import would not write, or None if there are none, or ``--key-prefix`` was given.
        """
        if self._prefix_flag is not None:
            return any(map(self.main.has_prefix, keys)), None
        has_celery = False
        # With a KEY_FUNCTION, any key may be this alias's.
        if self.main.has_key_function and self.has_client:
            return True, None
        keys_by_other_prefix: Counter[bytes] = Counter()
        for key in keys:
            reader = self.reader_of(key)
            # One key is proof enough: a cache key that an alias of this import would read, or a session of this site.
            is_cache_key = reader and self.may_write(reader, key) and reader.surely_wrote(key)
            is_session = SESSION_KEY in key and (self.main.has_key_function or self.moved_session(key))
            if is_cache_key or is_session:
                return True, None
            # Some cache has evidently written this key, but none that the import writes to. The group is its
            # KEY_PREFIX.
            if match := _CERTAIN_CACHE_KEY.match(key):
                keys_by_other_prefix[match[1]] += 1
            has_celery = has_celery or bool(_CELERY_KEY.search(key))
        if not keys_by_other_prefix:
            # Without any cache key, Celery's keys are the only sign of a site's Redis.
            return self.has_client and has_celery, None
        [(prefix, _)] = keys_by_other_prefix.most_common(1)
        return False, prefix.decode(errors="replace")


class SiteImporter:
    """Writes each key as its reader expects it: cache values for their alias, other keys of Redis byte for byte."""

    def __init__(self, keys: SiteKeys, options: ImportOptions, *, is_redis: bool) -> None:
        self._keys = keys
        self._options = options
        self._is_redis = is_redis
        self.tally = Tally()
        # The plain importer writes the keys that are no cache's. They keep their names and bytes if the site reads them
        # through the Redis client of a DjangoRedisCache.
        self._is_for_client = is_redis and keys.has_client and not options.raw
        plain_options = replace(
            options, keeps_names=self._is_for_client, is_for_client=self._is_for_client or options.raw
        )
        self._plain_importer = Importer(keys.main.cache, plain_options, self.tally)
        self._importers_by_alias: dict[str, Importer] = {}
        # For each alias that gets keys, a set that has the alias's own VERSION if some key has that version, and b"" if
        # some key has another. notes() warns if the former is missing.
        self._versions: defaultdict[_Alias, set[bytes]] = defaultdict(set)
        self._session_advice = ""

    def add(self, page: Page) -> None:
        """Write a page. Raises :class:`KeyspaceError` if a store is full or unreachable."""
        self.tally.left_out.update(page.skipped)
        routed: defaultdict[Importer, list[Row]] = defaultdict(list)
        for row in page.rows:
            if route := self._route(row):
                routed[route[0]].append(route[1])
        for importer, rows in routed.items():
            importer.add(Page(rows, None, 0))

    def _route(self, row: Row) -> tuple[Importer, Row] | None:
        """Return the route of a row, or count the reason why the row is left out and return None.

        A cache key goes to the alias that has its prefix, if the import may write there. A key of no cache goes to the
        main alias as a plain key, unless it is Celery's.
        """
        if self._keys.is_foreign_session(row.key):
            self.tally.left_out["sessions that lack the prefix in --key-prefix"] += 1
            return None
        main = self._keys.main
        alias = self._keys.reader_of(row.key)
        # --raw copies a record as it is, unless it belongs to a cache, which could not read it then.
        if self._options.raw and not self._needs_conversion(alias, row):
            return self._plain_importer, row
        # A session from the old default cache moves to the alias that holds sessions now.
        if route := self._session_route(row):
            return route
        # django-redis 6 and earlier put the prefix before each field of a hash, and not before its name. A hash's words
        # alternate between fields and values.
        if alias is None and (fields := _first_words(row, "hash", _WORDS_SAMPLED)[::2]):
            reader = self._keys.reader_of(fields[0])
            if reader and all(map(reader.surely_wrote, fields)):
                alias = reader
                row = reader.converted_hash(row, reader.version_of(fields[0]) or b"")
        if alias is None and self._is_redis and _is_celery_key(row):
            reason = CELERY
        # A KEY_FUNCTION hides the prefix, but a session or a pickle is evidently the cache's.
        elif alias is None and main.has_key_function and (SESSION_KEY in row.key or main.is_pickled(row)):
            self._note_session(main, row.key)
            return self._importer_for(main), row
        elif alias is None and self._keys.renamed.version_of(row.key) is not None:
            reason = "keys that have the alias's KEY_PREFIX already, which an import without --key-prefix brings"
        elif alias is None:
            # A key that is not evidently some cache's is imported as a plain key.
            if not (match := _CERTAIN_CACHE_KEY.match(row.key)):
                return self._plain_importer, replace(row, is_plain=self._is_for_client)
            reason = f"keys with a KEY_PREFIX that no alias has, which --key-prefix {match[1].decode(errors='replace')!r} imports"
        elif not self._keys.may_write(alias, row.key) and SESSION_KEY in row.key and alias is self._keys.sessions:
            reason = "sessions, which an import without --alias and --raw brings"
        elif not self._keys.may_write(alias, row.key):
            reason = f"keys of another alias, which --alias {alias.name} imports"
        elif lacks_decompressor(row):
            reason = NO_DECOMPRESSOR
        else:
            self._versions[alias].add(alias.version if alias.version_of(row.key) == alias.version else b"")
            self._note_session(alias, row.key)
            key = alias.stored_key(row.key, self._options.key_version)
            return self._importer_for(alias), replace(row, key=key, is_plain=self._is_from_client(alias, row))
        self.tally.left_out[reason] += 1
        return None

    def _session_route(self, row: Row) -> tuple[Importer, Row] | None:
        """Return the route of a session that moves from the old default cache to its own alias; None for other rows."""
        sessions = self._keys.sessions
        name = self._keys.moved_session(row.key)
        if sessions is None or name is None or lacks_decompressor(row):
            return None
        self._versions[sessions].add(sessions.version)
        key = sessions.cache._key(name, self._options.key_version)
        return self._importer_for(sessions), replace(row, key=key)

    def _note_session(self, alias: _Alias, key: bytes) -> None:
        """Remember what to advise if a key is a session, and goes to an alias where the site will not look for it."""
        if SESSION_KEY in key and alias is not self._keys.sessions:
            self._session_advice = self._keys.session_advice(key)

    def _needs_conversion(self, alias: _Alias | None, row: Row) -> bool:
        """Return whether a record must be converted despite ``--raw``, because it is the cache's and would be unreadable.

        Arguments:
            alias: the alias whose prefix the key has, if any.
        """
        reader = alias or self._keys.main
        if SESSION_KEY in row.key or reader.is_pickled(row) or lacks_decompressor(row):
            return alias is not None or self._keys.main.has_key_function
        if alias is None or not alias.surely_wrote(row.key):
            return False
        is_collection = bool(row.words)
        return is_collection or self._value_format(alias) != "auto"

    def _is_from_client(self, alias: _Alias, row: Row) -> bool:
        """Return whether a value under a cache key is the Redis client's. django-redis pickles all but integers."""
        is_pickling = isinstance(alias.cache, DjangoRedisCache) and self._value_format(alias) == "auto"
        if not self._is_redis or not is_pickling:
            return False
        if row.words or SESSION_KEY in row.key:
            return False  # a collection, or a session
        return not alias.is_pickled(row)

    def _value_format(self, alias: _Alias) -> str:
        """Return the format of an alias's old values: ``--values``, or else a ``DjangoRedisCache``'s serializer."""
        if self._options.values != "auto" or not isinstance(alias.cache, DjangoRedisCache):
            return self._options.values
        return _SERIALIZERS.get(alias.cache._alias_state.config.serializer, "auto")

    def _importer_for(self, alias: _Alias) -> Importer:
        if alias.name not in self._importers_by_alias:
            options = replace(self._options, raw=False, keeps_names=True, values=self._value_format(alias))
            self._importers_by_alias[alias.name] = Importer(alias.cache, options, self.tally)
        return self._importers_by_alias[alias.name]

    def gone(self) -> tuple[int, bool]:
        """See :meth:`Importer.gone`."""
        results = [importer.gone() for importer in (self._plain_importer, *self._importers_by_alias.values())]
        return sum(number for number, _ in results), all(is_exact for _, is_exact in results)

    def notes(self) -> Iterator[str]:
        """Yield sentences that say where the records went, and which of them the site will not find."""
        for name, importer in self._importers_by_alias.items():
            yield f"Cache keys of the alias {name!r}: {importer.imported:,}."
        if self._plain_importer.imported and self._is_redis:
            key_count = counted(self._plain_importer.imported, "key")
            if self._is_for_client or self._options.raw:
                yield f"Kept {key_count} unchanged, for Redis clients."
                if self._plain_importer.is_evictable:
                    yield "Unlike Redis, a full store evicts them. If they must stay, import with --non-evictable."
            else:
                yield f"Added the alias's prefix to {key_count} that had none. For a Redis client, use --raw or DjangoRedisCache."
        yield from self._plain_importer.notes()
        for alias, imported_versions in self._versions.items():
            if alias.version not in imported_versions and not alias.has_key_function:
                yield (
                    f"The alias {alias.name!r} reads VERSION {alias.cache.version}, which none of its keys has. To move "
                    "one version's keys there, use --strip 'KEY_PREFIX:VERSION:'."
                )
        if self._session_advice:
            yield self._session_advice
