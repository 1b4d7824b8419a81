"""Keeps sites that share a database from sharing their objects by accident."""

from django.core.cache.backends.base import BaseCache, default_key_func

from django_keyspace.backend.cache import KeyspaceCache


def missing_model_prefix(alias: str, cache: KeyspaceCache) -> tuple[str, str] | None:
    """Return a message and a hint if an alias keeps its cache keys apart from those of others, but not its objects.

    Deriving the ``model_prefix`` from ``KEY_PREFIX`` would hide the objects that are stored already.
    """
    if cache._alias_state.config.model_prefix is not None:
        return None
    # Fast path: each use of a model asks.
    if not cache.key_prefix and cache.key_func is default_key_func and not cache._makes_keys:
        return None
    hint = "Set OPTIONS['model_prefix'] to '' for the site that owns the stored objects, and to a name for the others."
    if key_maker := _custom_key_maker(cache):
        return (
            f"CACHES[{alias!r}] has {key_maker}, which does not apply to key-value models.",
            f"{hint} A fixed prefix does not separate tenants: give each model a tenant field, and filter by it.",
        )
    if cache.key_prefix:
        return f"CACHES[{alias!r}] has a KEY_PREFIX, which does not apply to key-value models.", hint
    return None


def _custom_key_maker(cache: BaseCache) -> str | None:
    """Return a phrase such as "a KEY_FUNCTION" if a cache makes its keys in its own way, and None otherwise."""
    if cache.key_func is not default_key_func:
        return "a KEY_FUNCTION"
    for method in ("make_key", "make_and_validate_key"):
        if getattr(type(cache), method) is not getattr(BaseCache, method):
            return f"a backend with its own {method}()"
    return None
