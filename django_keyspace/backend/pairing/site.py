"""Tells sites apart by their settings, without asking SQL."""

import contextlib
from dataclasses import dataclass

from django.conf import settings
from django.core.cache import caches
from django.core.exceptions import ImproperlyConfigured

from django_keyspace._utils.interrupts import reraise_interrupt
from django_keyspace._utils.redirects import sandboxes
from django_keyspace.backend.config.options import Config
from django_keyspace.backend.pairing.sql_table import SqlTable, digest_of


@dataclass(frozen=True, slots=True)
class Site:
    """One alias of one site. Production and staging differ in the address of their SQL databases.

    Attributes:
        digest: stands for the alias's name and ``model_prefix``, ``SITE_ID``, and that address.
        table: None without a suitable SQL database.
    """

    alias: str
    digest: str
    table: SqlTable | None


def find_site(config: Config) -> Site | None:
    """Return the site of the first alias with a configuration. None for a cache object that ``CACHES`` does not name."""
    # A test run may have begun since the alias's state was made, and its SQL database says nothing about any store.
    alias = None if sandboxes else _alias_of(config)
    if alias is None:
        return None
    table = None
    # A site need not have the driver of a database that it does not use.
    with contextlib.suppress(ImproperlyConfigured):
        table = SqlTable.of_site()
    site_id = getattr(settings, "SITE_ID", None)
    if not isinstance(site_id, int | str):  # some packages put an object there that changes with each request
        site_id = None
    digest = digest_of(alias, config.model_prefix, site_id, table and table.address)
    return Site(alias, digest, table)


def _alias_of(config: Config) -> str | None:
    for alias in settings.CACHES:
        try:
            # Only the cache object knows the settings that a subclass supplies.
            alias_state = getattr(caches[alias], "_alias_state", None)
        except Exception as error:
            # Another alias's faulty settings must not stop this one. Its own users get the error.
            reraise_interrupt(error)
            continue
        if alias_state is not None and alias_state.config == config:
            return alias
    return None
