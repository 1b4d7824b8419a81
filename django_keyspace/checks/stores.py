"""The checks of ``manage.py check --deploy``. Unlike the others, they read the stores."""

from collections.abc import Iterator

from django.conf import settings
from django.core.checks import CheckMessage, Warning
from django.core.management.base import CommandError

from django_keyspace._utils.units import parse_size
from django_keyspace.backend.aliases import entry_config, keyspace_aliases, keyspace_cache
from django_keyspace.backend.config.entries import native_options
from django_keyspace.exceptions import KeyspaceError
from django_keyspace.store.files.folder import Folder
from django_keyspace.tools.output.tables import counted
from django_keyspace.tools.records.signatures import UNKNOWN_KEY_REMEDY, count_signatures


def check_stores(app_configs: object = None, **kwargs: object) -> list[CheckMessage]:
    """Warn about problems that only the stores themselves reveal.

    These are folders that would refuse to open, nodes that provide less than ``OPTIONS`` asks for, and records that are
    signed with an old ``SECRET_KEY``.
    """
    messages: list[CheckMessage] = []
    for alias in keyspace_aliases():
        config = entry_config(alias)
        # The alias has invalid settings, which check_aliases reports.
        if config is None:
            continue
        try:
            if config.is_remote:
                messages += _check_node(alias)
            elif refusal := Folder(config.location).refusal():
                messages.append(Warning(f"CACHES[{alias!r}]: {refusal}", id="keyspace.W020"))
                continue
            messages += _check_signatures(alias)
        except (KeyspaceError, CommandError) as error:
            # Deploy checks often run without the stores, so an unreadable one matters only while a key is being
            # rotated.
            if settings.SECRET_KEY_FALLBACKS:
                text = f"CACHES[{alias!r}] may have records that depend on SECRET_KEY_FALLBACKS, but cannot be read."
                messages.append(Warning(text, hint=str(error), id="keyspace.W021"))
    return messages


def _check_node(alias: str) -> Iterator[CheckMessage]:
    """Warn if the options ``durability`` or ``max_bytes`` of a remote alias ask for more than its node provides.

    A folder would obey these options, but a node follows its own flags. Raises :class:`KeyspaceError` if the node
    cannot be asked.
    """
    options = native_options(settings.CACHES[alias])
    if options.keys().isdisjoint(("durability", "max_bytes")):
        return
    engine = keyspace_cache(alias)._alias_state.safe_engine
    status = engine.execute("status")
    unmet_options = []
    if options.get("durability") == "interval" and status["durability"] == "none":  # check_durability covers "commit"
        if engine.execute("members")["cluster"] is None:  # a cluster syncs every write
            unmet_options.append("durability")
    if parse_size(str(options.get("max_bytes", 0))) > status["max_bytes"]:
        unmet_options.append("max_bytes")
    for name in unmet_options:
        yield Warning(
            f"CACHES[{alias!r}] asks for {name} {options[name]!r}, but its node runs with {status[name]!r}.",
            hint=f"Start the node with --{name.replace('_', '-')} {options[name]}, or remove the option.",
            id="keyspace.W023",
        )


def _check_signatures(alias: str) -> Iterator[CheckMessage]:
    counts = count_signatures(alias)
    if counts.fallback:
        yield Warning(
            f"CACHES[{alias!r}] has {counted(counts.fallback, 'record')} signed with a key in SECRET_KEY_FALLBACKS.",
            hint="Run manage.py keyspace_resign before you remove that key, or they become unreadable.",
            id="keyspace.W021",
        )
    if counts.unknown:
        yield Warning(counts.unknown_sentence(alias), hint=UNKNOWN_KEY_REMEDY, id="keyspace.W022")
