"""Keeps commands from reporting success on a durable store that is not the site's own."""

from collections.abc import Iterable, Mapping
from typing import Any

from django_keyspace.backend.aliases import pairing_of
from django_keyspace.exceptions import WrongStore
from django_keyspace.tools.cluster.health import Health, Verdict
from django_keyspace.tools.targets import Target, target_from


def require_own_stores(aliases: Iterable[str]) -> None:
    """Raise :class:`WrongStore` if one of the aliases has lost its store, or has moved out of its folder.

    SQL is asked each time. Caches, and stores or SQL databases that cannot be reached, are not refused.
    """
    for alias in aliases:
        if pairing := pairing_of(alias):
            pairing.verify()


def own_target_from(options: Mapping[str, Any]) -> Target:
    """Like :func:`target_from`, but raise :class:`WrongStore` if any alias of the store refuses it.

    A ``--location`` is not checked, so that an operator can still examine such a store.
    """
    if options.get("location"):
        return target_from(options)
    # This comes first, since a missing folder would otherwise pass for that of a new site.
    require_own_stores([options.get("using") or "default"])
    target = target_from(options)
    require_own_stores(alias for alias in target.aliases() if alias != target.alias)
    return target


def wrong_store_verdict(aliases: Iterable[str], failed_stores: Iterable[Target]) -> Verdict | None:
    """Return the critical verdict of a health check if one of its aliases refuses its store.

    The aliases of ``failed_stores`` are left out, since asking those again would double the check's wait.
    """
    failed_aliases = {alias for store in failed_stores for alias in store.aliases()}
    try:
        require_own_stores(alias for alias in aliases if alias not in failed_aliases)
    except WrongStore as error:
        return Verdict(Health.CRITICAL, str(error))
    return None
