"""Methods that find keys by prefix, regular expression or similarity."""

from __future__ import annotations

from typing import Any, Final

from django_keyspace._utils.units import checked_integer
from django_keyspace.backend.mixins.scans import ListingMethods
from django_keyspace.backend.twins import twins
from django_keyspace.exceptions import InvalidArgument
from django_keyspace.operations import KEY_BYTES_MAX, searches
from django_keyspace.operations.steps import Steps

DISTANCE_DEFAULT: Final = 1


class SearchMethods(ListingMethods):
    """The cache's methods that find keys. Names and results are Kyoto Tycoon's."""

    def _match_prefix(self, prefix: str, max_keys: int | None = None, version: Any = None) -> Steps[list[str]]:
        """Return the keys with a prefix, in byte order: at most ``max_keys``, or all for None."""
        limit = _limit(_checked_limit(max_keys))
        if limit == 0:
            self._prefix_key(prefix, version)
            return []
        return (yield from self._list_keys(prefix, count=limit or 0, version=version))

    match_prefix, amatch_prefix = twins(_match_prefix)

    def _match_regex(self, pattern: str, max_keys: int | None = None, version: Any = None) -> Steps[list[str]]:
        """Return the keys in which a regular expression matches, in byte order.

        Arguments:
            pattern: RE2's syntax, which matches in linear time; case counts. It may be found anywhere in a key: ``^`` and ``$``
                stand for its ends. If the pattern begins with ``^`` and a literal, only keys that begin so are looked at.
            max_keys: the most keys to return; None for all.
        Raises:
            InvalidArgument: the pattern is not legal, or would grow too large.
            NotSupported: the extra ``search`` is not installed where the store is.
        """
        prefix = self._prefix_key("", version)
        keys = yield from searches.match_regex(
            self._database, prefix, _word("pattern", pattern), _checked_limit(max_keys)
        )
        return list(map(self._key_reverser(version), keys))

    match_regex, amatch_regex = twins(_match_regex)

    def _match_similar(
        self, origin: str, distance: int | None = None, max_keys: int | None = None, version: Any = None
    ) -> Steps[list[str]]:
        """Return the keys within an edit distance of ``origin``, the nearest first, then in byte order.

        Arguments:
            distance: how many insertions, deletions and substitutions of a character there may be; None: one.
            max_keys: the most keys to return; None for all.
        Raises:
            NotSupported: the extra ``search`` is not installed where the store is.
        """
        prefix, word = self._prefix_key("", version), _word("origin", origin)
        edits = DISTANCE_DEFAULT
        if distance is not None:
            edits = checked_integer("distance", distance, 0, KEY_BYTES_MAX, then=". Nothing was searched.")
        limit = _checked_limit(max_keys)
        nearest = yield from searches.match_similar(self._database, prefix, word, edits, limit)
        reverse = self._key_reverser(version)
        return [reverse(key) for _, key in nearest]

    match_similar, amatch_similar = twins(_match_similar)


def _limit(max_keys: int | None) -> int | None:
    return None if max_keys is None or max_keys < 0 else max_keys


def _checked_limit(max_keys: Any) -> int | None:
    return None if max_keys is None else checked_integer("max_keys", max_keys, then=". Nothing was searched.")


def _word(name: str, word: Any) -> bytes:
    if not isinstance(word, str):
        raise InvalidArgument(f"{name} must be a str, not {word!r:.80}. Nothing was searched.")
    try:
        encoded = word.encode()
    except UnicodeEncodeError as error:
        raise InvalidArgument(
            f"{name} {word!r:.80} cannot be encoded as UTF-8: {error}. Nothing was searched."
        ) from error
    if len(encoded) > KEY_BYTES_MAX:
        raise InvalidArgument(
            f"{name} has {len(encoded):,} bytes and the limit is {KEY_BYTES_MAX:,}, as for keys. Nothing was searched."
        )
    return encoded
