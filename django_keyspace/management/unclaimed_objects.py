"""Finds stored objects that no model reads, as after a class or an app was renamed, or ``Meta.using`` was changed."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from django_keyspace.backend.aliases import keyspace_cache, valid_configs
from django_keyspace.backend.config.options import Config
from django_keyspace.exceptions import KeyspaceError
from django_keyspace.kv.meta_options import Options
from django_keyspace.kv.registry import get_models
from django_keyspace.management.output.tables import counted
from django_keyspace.operations import MODELS_BASE
from django_keyspace.operations.range_scans import RangeCount, first_key_call
from django_keyspace.store.files.folder import STATE_FILE


class Unclaimed(NamedTuple):
    """The objects with one ``Meta.prefix`` in an alias."""

    using: str
    prefix: str
    objects: int
    remedy: str

    def __str__(self) -> str:
        found = counted(self.objects, "object")
        return f"CACHES[{self.using!r}] has {found} of {self.prefix} that no model claims. {self.remedy}"


def find_unclaimed(using: str | None) -> Iterator[Unclaimed]:
    """Search all aliases, or one that stands in for each model's own. Skips those that cannot be read."""
    configs = valid_configs()
    metas = [model._meta for model in get_models()]
    known = {
        (_place(config), meta.under(config.model_prefix).prefix)
        for meta in metas
        for alias, config in configs.items()
        if alias in (meta.using, using)
    }
    by_prefix = {meta.prefix: meta for meta in metas}
    for alias, config in configs.items():
        has_store = config.is_remote or os.path.exists(os.path.join(config.location, STATE_FILE))
        if using not in (None, alias) or not has_store:
            continue
        site = f"{config.model_prefix}:" if config.model_prefix else ""
        database = MODELS_BASE + config.database
        with contextlib.suppress(KeyspaceError):  # the outage of a cache must not stop a deploy
            execute = keyspace_cache(alias)._alias_state.safe_engine.execute
            for prefix in _stored_prefixes(execute, database, site):
                is_of_other_site = ":" in prefix and prefix not in by_prefix
                stored = (_place(config), site + prefix)
                if is_of_other_site or stored in known:
                    continue
                known.add(stored)  # another alias may name the same place
                total = RangeCount(database, f"r{site}{prefix}\0".encode())
                for call in total:
                    total.take(execute(*call))
                yield Unclaimed(alias, prefix, total.number, _remedy(alias, prefix, by_prefix.get(prefix)))


def _place(config: Config) -> tuple[str, int]:
    return config.location, config.database


def _stored_prefixes(execute: Callable[..., Any], database: int, site: str) -> Iterator[str]:
    start = records = f"r{site}".encode()
    while True:
        keys, _ = execute(*first_key_call(database, records, start))
        if not keys:
            return
        prefix, _, _ = keys[0].removeprefix(records).partition(b"\0")
        yield prefix.decode(errors="replace")
        start = records + prefix + b"\x01"


def _remedy(alias: str, prefix: str, moved: Options | None) -> str:
    if moved is None:
        return f"If you renamed the class or its app, set Meta.prefix = {prefix!r} and Meta.using = {alias!r}."
    return (
        f"{moved.label} uses {moved.using!r}. If they are missing there, set Meta.using = {alias!r}, or copy them with "
        f"keyspace_dump_models {moved.label} --alias {alias} and keyspace_load_models."
    )
