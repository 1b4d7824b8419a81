"""What an alias does with tags: it notes where computations start, tags the values that it stores, and invalidates."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from types import MethodType
from typing import TYPE_CHECKING

from django_keyspace._utils.quoting import shown
from django_keyspace.backend.fallbacks import OUTAGES
from django_keyspace.backend.tagging import computations, tag_store, transactions
from django_keyspace.backend.tagging.computations import UNKNOWN_START, Computation, Dependencies
from django_keyspace.backend.tagging.names import dependency_names, names_of
from django_keyspace.backend.tagging.tables import tracked_tags
from django_keyspace.exceptions import InvalidArgument, KeyspaceError, NotSupported
from django_keyspace.operations import Call
from django_keyspace.operations.steps import Steps
from django_keyspace.store.tag_records import TAGS_MAX, tag_key

if TYPE_CHECKING:
    from django_keyspace.backend.interface import CacheCore

logger = logging.getLogger("django_keyspace.backend")

_TOO_MANY = f"A value can have at most {TAGS_MAX:,} tags, so it was not cached. Tag it with a model class instead of its objects."


@dataclass(slots=True)
class Tagger:
    """The tags of one cache object. It has no state of its own, so callers make one when they need it."""

    cache: CacheCore

    def declared(self, tags: object) -> Collection[str]:
        """Return the names of a call's ``tags`` argument. Raises InvalidArgument or NotSupported."""
        if tags is None:
            return ()
        computations.note_use()
        names = dependency_names(tags)
        if len(names) > TAGS_MAX:
            raise InvalidArgument(_TOO_MANY)
        if names:
            self._require_evictable()
        return names

    def read_start(self, computation: Computation) -> Steps[None]:
        """Note the store's invalidation log, unless an enclosing computation has done so. Run it with ``Waiting``."""
        state = self.cache._alias_state
        store, config = state.store_id, state.config
        if store not in computation.starts and computations.start_of(store) is None:
            computation.starts[store] = UNKNOWN_START
            if computations.is_in_use() and config.evictable:
                with contextlib.suppress(*OUTAGES):  # then no tagged value is stored
                    computation.starts[store] = yield from tag_store.read_start(config.database, config.consistency)

    def dependencies(self, key: object, tags: object = None) -> Dependencies | None:
        """Return the declared and the inherited tags of a value that is stored now, or None."""
        state, key_prefix = self.cache._alias_state, self.cache.key_prefix
        found = computations.dependencies(key, self.declared(tags), key_prefix, state.store_id)
        if found is None or (state.config.evictable and len(found.names) <= TAGS_MAX):
            return found
        reason = _TOO_MANY
        if not state.config.evictable:
            if tracked_tags.issuperset(found.names):
                return None  # tracking must not keep such an alias from storing a value that ran a query
            reason = "It has inherited tags, so it was not cached. Use an evictable alias."
        logger.error("Key %s: %s", shown(key), reason)
        return Dependencies((), key_prefix, UNKNOWN_START)

    def invalidate(self, tags: object) -> Steps[bool]:
        """Invalidate tags now, and again when this thread's transactions commit."""
        names = names_of(tags)
        self._require_evictable()
        # Unlike a partial, a method equals the next one of this cache, so a transaction gets a single callback.
        computations.defer_until_commit(names, transactions.open_transactions(), MethodType(_invalidate, self.cache))
        return bool(not names or (yield self.invalidation(names)))

    def invalidation(self, names: Collection[str]) -> Call:
        """Return the planner's call that invalidates tags."""
        return "invalidate", self.cache._database, [tag_key(self.cache.key_prefix, name) for name in names]

    def _require_evictable(self) -> None:
        if not self.cache._alias_state.config.evictable:
            raise NotSupported("Tags need an evictable alias, since an invalidation drops values. Use another alias.")


def with_dependencies(cache: CacheCore, call: Call, key: object, tags: object) -> Call:
    """Return a ``set`` or ``set_many`` with the ``Dependencies`` of its values, if they have any."""
    if tags is None and computations.current() is None:
        return call
    dependencies = Tagger(cache).dependencies(key, tags)
    return call if dependencies is None else (*call, dependencies)


def invalidate_in(caches: Iterable[CacheCore], names: Collection[str]) -> bool:
    """Invalidate tags in several aliases, whose values may be computed from each other's.

    Returns:
        False if ``on_error="miss"`` has postponed it in an alias.
    Raises:
        KeyspaceError: a store is unreachable. The other aliases were invalidated.
    """
    distinct = list({(cache._alias_state.store_id, cache.key_prefix): cache for cache in caches}.values())
    is_done, errors = True, dict[object, KeyspaceError]()
    # Until the last alias is done, a page in an earlier one can pick up its old fragments. A second round removes those.
    for cache in distinct + distinct[:-1]:
        try:
            if cache not in errors:
                is_done &= _invalidate(cache, names)
        except OUTAGES as error:
            errors[cache] = error
    for failure in errors.values():
        raise failure
    return is_done


def _invalidate(cache: CacheCore, names: Collection[str]) -> bool:
    return not names or bool(cache._execute(Tagger(cache).invalidation(names)))
