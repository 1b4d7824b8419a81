"""Finds stored objects that no model reads, as after a class or an app was renamed, or ``Meta.using`` was changed."""

import contextlib
import os
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import msgpack

from django_keyspace.backend.aliases import keyspace_cache, valid_configs
from django_keyspace.backend.config.options import Config
from django_keyspace.exceptions import KeyspaceError
from django_keyspace.kv.access.storage import storage_of
from django_keyspace.kv.meta_options import Options
from django_keyspace.kv.registry import get_models
from django_keyspace.kv.schema.index_status import placed_key
from django_keyspace.operations import MODELS_BASE
from django_keyspace.operations.range_scans import RangeCount, first_key_call
from django_keyspace.store.files.folder import STATE_FILE
from django_keyspace.store.records.record import payload_of


class Unclaimed(NamedTuple):
    """The objects with one ``Meta.prefix`` in an alias."""

    using: str
    prefix: str
    objects: int
    remedy: str

    def __str__(self) -> str:
        objects = f"{self.objects:,} object{'' if self.objects == 1 else 's'}"
        return f"CACHES[{self.using!r}] has {objects} of {self.prefix} that no model claims. {self.remedy}"

    def refusal(self, meta: Options) -> str:
        """Return the message for an empty model that may own these objects."""
        return (
            f"{meta.label} has no objects, but {self} If they are not its objects, run manage.py keyspace_reindex "
            f"{meta.label} --keep {self.prefix}, which deletes nothing."
        )


def find_unclaimed(using: str | None) -> Iterator[Unclaimed]:
    """Yield each ``Meta.prefix`` that has objects in a database, although no model reads them there.

    Aliases that cannot be read are skipped.

    Arguments:
        using: the one alias to search, which then counts as every model's own; None searches all aliases.
    """
    configs = valid_configs()
    metas = [model._meta for model in get_models()]
    # Where models read: pairs of a database's address and a model's prefix, with the site's model_prefix before it.
    claimed_places = {
        (_database_address(config), meta.under(config.model_prefix).prefix)
        for meta in metas
        for alias, config in configs.items()
        if alias in (meta.using, using)
    }
    metas_by_prefix = {meta.prefix: meta for meta in metas}
    for alias, config in configs.items():
        if using not in (None, alias) or not has_store(config):
            continue
        site_prefix = f"{config.model_prefix}:" if config.model_prefix else ""
        # Models are stored in a database of their own, beside the alias's cache keys.
        database = MODELS_BASE + config.database
        with contextlib.suppress(KeyspaceError):  # the outage of a cache must not stop a deploy
            execute = keyspace_cache(alias)._alias_state.safe_engine.execute
            for prefix in _stored_prefixes(execute, database, site_prefix):
                # Sites that share a database put their model_prefix and a colon before the prefixes of their models.
                is_of_other_site = ":" in prefix and prefix not in metas_by_prefix
                stored_place = (_database_address(config), site_prefix + prefix)
                if is_of_other_site or stored_place in claimed_places:
                    continue
                claimed_places.add(stored_place)  # another alias may name the same place
                # The keys of objects begin with "r": see kv/key_layout.py.
                object_count = RangeCount(database, f"r{site_prefix}{prefix}\0".encode())
                # The keys are counted slice by slice, and take() adds up the results.
                for call in object_count:
                    object_count.take(execute(*call))
                yield Unclaimed(alias, prefix, object_count.number, _remedy(alias, prefix, metas_by_prefix.get(prefix)))


def hidden_objects(model: Any, list_unclaimed: Callable[[], list[Unclaimed]]) -> list[Unclaimed]:
    """Return the unclaimed objects that a model may have lost through a new name or alias.

    That is possible only if the model has never been written under its present name and alias.
    """
    if has_store(valid_configs()[model._meta.using]):
        storage = storage_of(model)
        for prefix in (storage.meta.schema_key, storage.meta.record_prefix):
            keys, _ = storage._send_operation(*first_key_call(storage.database, prefix))
            if keys:
                return []
    return [unclaimed for unclaimed in list_unclaimed() if _may_own(model._meta, unclaimed)]


def _may_own(meta: Options, unclaimed: Unclaimed) -> bool:
    """Return True if some objects may be those of a model from before a change of its alias or its name.

    Either they have its prefix, and ``using()`` has not placed them there. Or no present model has their prefix, and
    most of their fields are the model's.
    """
    cache = keyspace_cache(unclaimed.using)
    config = cache._alias_state.config
    if unclaimed.prefix == meta.prefix:
        key = placed_key(meta.under(config.model_prefix).schema_key, meta.using)
        return not cache._alias_state.safe_engine.execute("exists", MODELS_BASE + config.database, key)
    if any(model._meta.prefix == unclaimed.prefix for model in get_models()):
        return False
    site_prefix = f"{config.model_prefix}:" if config.model_prefix else ""
    record_prefix = f"r{site_prefix}{unclaimed.prefix}\0".encode()
    call = ("list", MODELS_BASE + config.database, record_prefix, b"", False, True, 1, True)
    with contextlib.suppress(KeyspaceError, ValueError, TypeError):  # an outage, or a record that is no object
        rows, _ = cache._alias_state.safe_engine.execute(*call)
        for _, record in rows:
            # Most models have an id, and names with an @ are marks.
            stored_names = {name for name in msgpack.unpackb(payload_of(record)) if name != "id" and name[0] != "@"}
            own_names = {name for field in meta.fields for name in (field.name, field.db_column)}
            return 2 * len(stored_names & own_names) > len(stored_names)
    return False


def has_store(config: Config) -> bool:
    """Return False for a folder that has no store yet. Asking it anything would create one."""
    return config.is_remote or os.path.exists(os.path.join(config.location, STATE_FILE))


def _database_address(config: Config) -> tuple[str, int]:
    return config.location, config.database


def _stored_prefixes(execute: Callable[..., Any], database: int, site_prefix: str) -> Iterator[str]:
    """Yield the prefix of each model that has objects under a site's prefix. Reads only one key for each model."""
    start_key = common_prefix = f"r{site_prefix}".encode()
    while True:
        keys, _ = execute(*first_key_call(database, common_prefix, start_key))
        if not keys:
            return
        prefix, _, _ = keys[0].removeprefix(common_prefix).partition(b"\0")
        yield prefix.decode(errors="replace")
        start_key = common_prefix + prefix + b"\x01"


def _remedy(alias: str, prefix: str, meta: Options | None) -> str:
    """Return advice for unclaimed objects. ``meta`` is that of a model with their prefix and another alias."""
    if meta is None:
        return f"If you renamed the class or its app, set Meta.prefix = {prefix!r} and Meta.using = {alias!r}."
    return (
        f"{meta.label} uses {meta.using!r}. If they are missing there, set Meta.using = {alias!r}, or copy them with "
        f"keyspace_dump_models {meta.label} --alias {alias} and keyspace_load_models."
    )
