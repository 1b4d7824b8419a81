"""Decides which databases a copy or restore writes, and under which numbers, so that the target finds its records.

A source or target *names* a database if it is an alias, or a URL with a database number. Otherwise, it stands for a
whole store. A *merge* copies into a store without deleting the records that only the target has.
"""

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from django.core.management.base import CommandError

from django_keyspace.backend import DjangoRedisCache
from django_keyspace.backend.aliases import alias_config, keyspace_cache
from django_keyspace.backend.values.codec import signing_key_index
from django_keyspace.exceptions import ConfigurationError, NotSupported
from django_keyspace.operations import MODELS_BASE
from django_keyspace.store.records.record import is_redis_key, is_signed
from django_keyspace.tools.output.tables import counted
from django_keyspace.tools.targets import Target
from django_keyspace.tools.transfer.object_copy import find_models
from django_keyspace.tools.transfer.record_pages import Database


@dataclass(frozen=True, slots=True)
class CopyPlan:
    """The databases and keys to copy.

    Attributes:
        source, target: their names, as the user gave them.
        databases: numbers of the source's databases.
        into: the target's number for a single database; None keeps the numbers.
        prefix: copy only stored keys with this prefix, and no model instances.
        keeps_existing: skip keys that exist in the target.
    """

    source: str
    target: str
    databases: tuple[int, ...]
    into: int | None = None
    prefix: bytes = b""
    keeps_existing: bool = False

    def destination(self, database: int) -> int:
        """Return the target's number for a database of the source."""
        return database if self.into is None else self.into

    def parts(self) -> Iterator[tuple[int, int]]:
        """Yield the number in the source and in the target, for each database and for its models."""
        for database in self.databases:
            yield database, self.destination(database)
            if not self.prefix:
                yield MODELS_BASE + database, MODELS_BASE + self.destination(database)

    @property
    def renumbering(self) -> str:
        """The end of a sentence about the copy, if a database gets another number."""
        return "" if self.into in (None, *self.databases) else f" (database {self.databases[0]} as {self.into})"


def choose_databases(
    source: Target, target: Target, database: int | None, into: int | None
) -> tuple[tuple[int, ...], int | None]:
    """Return the source's databases to copy, and the target's number for a single one (None keeps the numbers).

    An alias, or a URL with a number, gets only its own database. In a whole store, databases keep their numbers.

    Arguments:
        database, into: the flags ``--database`` and ``--to-database``.
    Raises:
        ConfigurationError: a database does not exist, or the choice is ambiguous.
    """
    source_counts = source.record_counts()
    if database is None and into is not None:
        raise ConfigurationError("--to-database requires --database.")
    if database is not None:
        require_database(source.name, database, len(source_counts))
    databases = tuple(range(len(source_counts))) if database is None else (database,)
    # The operator has chosen the number, or the target is a whole store, in which databases keep their numbers.
    if into is not None or not target.names_database:
        return databases, into
    # /0 ends the usual LOCATION of nodes. It stands for their whole store, unless the source names another database.
    moves_named_database = source.names_database and source.database != 0 and database in (None, source.database)
    if target.alias is None and target.database == 0 and not moves_named_database:
        return databases, None
    if database is None:
        database = _source_database(source, target, source_counts)
    elif target.database == 0 and database != 0 and database in target.aliases().values() and not moves_named_database:
        raise ConfigurationError(
            f"Database {label(database, target.aliases())} belongs to another alias than {target.alias!r}. Name that "
            "alias, or choose the target's database with --to-database."
        )
    return (database,), None if database == target.database else target.database


def _source_database(source: Target, target: Target, source_counts: list[int]) -> int:
    """Return the source's database that is meant for the one that the target names. Raises ConfigurationError."""
    if source.names_database:
        require_database(source.name, source.database, len(source_counts))
        return source.database
    used_databases = [number for number, count in enumerate(source_counts) if count]
    if target.database in used_databases:
        return target.database
    if not used_databases:
        return 0
    # The only database with records is meant, unless another alias reads it under that number. Database 0 tells
    # nothing, since every folder uses it.
    first_used = used_databases[0]
    is_of_other_alias = first_used != 0 and first_used in target.aliases().values()
    if len(used_databases) == 1 and not is_of_other_alias:
        return first_used
    raise ConfigurationError(
        f"{source.name} has records in databases {', '.join(map(str, used_databases))}, but the target reads database "
        f"{target.database}. Choose one with --database, or name the target by a location without a database number."
    )


def require_database(name: str, number: int, databases: int) -> None:
    """Raise :class:`ConfigurationError` unless a store with ``databases`` databases has this one."""
    if not 0 <= number < databases:
        raise ConfigurationError(f"{name} has no database {number}. Its databases are 0 to {databases - 1}.")


def records_at_risk(source: Target, target: Target, plan: CopyPlan) -> int:
    """Return how many records the target has in the databases that the copy writes. Raises if one does not exist."""
    source_counts = source.record_counts()
    target_counts = target.record_counts()
    destinations = [
        plan.destination(number) for number in plan.databases if source_counts[number] or plan.into is not None
    ]
    for number in destinations:
        require_database(target.name, number, len(target_counts))
    return sum(target_counts[number] for number in destinations)


def require_no_leftovers(source: Target, target: Target, plan: CopyPlan) -> None:
    """Raise :class:`CommandError` if a durable alias would move into a database with the records of an earlier move.

    A copy deletes nothing, so whatever the site has deleted since would return. A target that an alias uses is no
    leftover: a copy into it is a merge on purpose.
    """
    if plan.prefix or plan.keeps_existing:
        return
    target_counts = dict(enumerate(target.record_counts()))
    databases_in_use = target.aliases().values()
    for alias, database in source.aliases().items():
        destination = plan.destination(database)
        if database not in plan.databases or destination in databases_in_use or alias_config(alias).evictable:
            continue
        if leftovers := target_counts.get(destination):
            remedy = "Move that folder aside" if target.store else "Replace them with keyspace_restore --replace"
            raise CommandError(
                f"{target.name} already has {counted(leftovers, 'record')} in database {destination}, so what the alias "
                f"{alias!r} has deleted could come back. Nothing was copied. {remedy}, or choose an empty target. "
                "To add only the missing records, use --keep-existing."
            )


def label(database: int, aliases: Mapping[str, int]) -> str:
    """Return the number of a database, with the aliases that use it."""
    names = ", ".join(alias for alias, number in aliases.items() if number == database)
    return f"{database} ({names})" if names else str(database)


def what_is_at_risk(source: Target, target: Target, plan: CopyPlan) -> str:
    """Return a sentence that names the target's databases in which a merge may overwrite records."""
    source_counts = source.record_counts()
    target_counts = target.record_counts()
    aliases = target.aliases()
    destinations = [
        plan.destination(number) for number in plan.databases if source_counts[number] or plan.into is not None
    ]
    names = [label(number, aliases) for number in destinations if target_counts[number]]
    where = f"databases {', '.join(names)}; --database N writes only one" if names[1:] else f"database {''.join(names)}"
    return f"{target.name} has {counted(sum(target_counts[number] for number in destinations), 'record')} in {where}."


def plan_warnings(source: Target, target: Target, plan: CopyPlan, *, is_explicit: bool) -> Iterator[str]:
    """Yield warnings about records that the site will not find in the target.

    Arguments:
        is_explicit: the operator has chosen the database with ``--database``, and so expects others to be left out.
    """
    used_databases = [number for number, count in enumerate(source.record_counts()) if count]
    left_out = [str(number) for number in used_databases if number not in plan.databases]
    if left_out and not is_explicit:
        yield f"Databases of {source.name} that were left out: {', '.join(left_out)}. The target names only one."
    for number in plan.databases:
        if target.alias and plan.destination(number) == target.database:
            yield from unreadable_reasons(source, number, target.alias)


def merge_warnings(
    source: Target, target: Target, plan: CopyPlan, saved_aliases: Mapping[str, int], *, is_explicit: bool
) -> Iterator[str]:
    """Yield the :func:`plan_warnings`, and say where a merge puts records that the operator would not look for.

    Arguments:
        saved_aliases: the aliases that used the source, each with its database.
        is_explicit: the operator has chosen the database with ``--database``.
    """
    yield from plan_warnings(source, target, plan, is_explicit=is_explicit)
    counts = source.record_counts()
    copied_databases = [number for number in plan.databases if counts[number]]
    if not is_explicit and plan.into is None and (source.names_database or target.names_database):
        yield from _other_database_warnings(source, target, copied_databases, saved_aliases)
    yield from _database_option_warnings(target, plan, copied_databases, saved_aliases)


def _other_database_warnings(
    source: Target, target: Target, copied_databases: list[int], saved_aliases: Mapping[str, int]
) -> Iterator[str]:
    """Yield a warning if the operator has named one database, but a whole store has got others too."""
    named_database = target.database if target.names_database else source.database
    aliases = target.aliases() or saved_aliases
    others = [label(number, aliases) for number in copied_databases if number != named_database]
    if others:
        yield (
            f"Other databases were merged too: {', '.join(others)}. To merge only database {named_database}, add "
            f"--database {named_database}."
        )


def _database_option_warnings(
    target: Target, plan: CopyPlan, copied_databases: list[int], saved_aliases: Mapping[str, int]
) -> Iterator[str]:
    """Yield advice for each database that was copied to a folder, but that no alias of the site reads.

    Unlike a URL, a path alone always means database 0, so an alias needs an option to read another one.
    """
    if target.store is None or target.names_database:
        return
    read_by_site = set(target.aliases().values())
    for number in copied_databases:
        destination = plan.destination(number)
        if destination != 0 and destination not in read_by_site:
            yield option_sentence(target.name, destination, number, saved_aliases)


def option_sentence(folder: str, database: int, saved_as: int, saved_aliases: Mapping[str, int]) -> str:
    """Return a sentence with the option that an alias needs to read a database of a folder.

    Arguments:
        database, saved_as: its number in the folder, and in the source.
    """
    names = " and ".join(repr(alias) for alias, number in saved_aliases.items() if number == saved_as)
    records = f"The records of {names} are" if names else "There are records"
    return (
        f"{records} in database {database} of {folder}. To read them there, give the alias "
        f'"OPTIONS": {{"database": {database}}}.'
    )


def unreadable_reasons(source: Target, database: int, alias: str, *, is_backup_of_alias: bool = False) -> Iterator[str]:
    """Yield the reasons why an alias could not read the records in a database of the source.

    These are another ``model_prefix``, another ``KEY_PREFIX`` or ``VERSION``, and another ``SECRET_KEY``.

    Arguments:
        is_backup_of_alias: the source is a backup of an alias of this name. It may have no cache keys, or an earlier
            ``VERSION``, so only the keys of another ``KEY_PREFIX`` are a reason.
    """
    stored_prefixes, _ = find_models(Database(source.engine.execute, MODELS_BASE + database))
    model_prefix = alias_config(alias).model_prefix
    if stored_prefixes and not any(_has_model_prefix(name, model_prefix) for name in stored_prefixes):
        yield f"The alias {alias!r} finds these objects only if it has the same model_prefix as the source."
    try:
        # What the alias puts before each key in its current version, such as b":1:".
        key_prefix = keyspace_cache(alias)._prefix_key("", None)
    except NotSupported:  # a KEY_FUNCTION has no known prefix
        return
    records = Database(source.engine.execute, database)
    has_only_other_keys = records.has_prefix(b"") and not records.has_prefix(key_prefix)
    is_suspicious = has_only_other_keys and not _has_only_redis_keys(records, alias)
    if is_suspicious and (not is_backup_of_alias or _has_only_other_sites(records, alias)):
        yield (
            f"The alias {alias!r} reads keys that begin with {key_prefix.decode()!r}, and none of these keys does. "
            "Give it the KEY_PREFIX and VERSION of the source."
        )
    # The first page serves as a sample.
    signed_records = [record for _, record in next(records.pages(key_prefix), []) if is_signed(record)]
    # The index is None if neither SECRET_KEY nor a fallback key has made the signature.
    if signed_records and all(signing_key_index(record) is None for record in signed_records):
        yield f"The alias {alias!r} cannot verify these values. Add the source's SECRET_KEY to SECRET_KEY_FALLBACKS."


def _has_model_prefix(stored_name: bytes, model_prefix: str | None) -> bool:
    if not model_prefix:
        return b":" not in stored_name  # a colon follows another site's prefix
    return stored_name.startswith(f"{model_prefix}:".encode())


def _has_only_redis_keys(records: Database, alias: str) -> bool:
    """Return whether a database has only keys for Redis clients, which need no ``KEY_PREFIX``."""
    cache = keyspace_cache(alias)
    unmarked_rows = (row for row in records.rows() if not is_redis_key(row[1]))
    if not isinstance(cache, DjangoRedisCache):
        return next(unmarked_rows, None) is None
    # Evictable keys have no mark, and nor have those of earlier releases.
    version = f":{cache.version}:".encode()
    own_prefix = f"{cache.key_prefix}:".encode()
    return not any(version in key or key.startswith(own_prefix) or is_signed(record) for key, record in unmarked_rows)


def _has_only_other_sites(records: Database, alias: str) -> bool:
    """Return whether a database has cache keys, but none with the alias's ``KEY_PREFIX``."""
    cache = keyspace_cache(alias)
    is_own = re.compile(rb"%s:\d+:" % re.escape(str(cache.key_prefix).encode())).match
    if any(is_own(key) for key, _ in records.rows(f"{cache.key_prefix}:".encode())):
        return False
    # A key with the version in it, or a signed value, shows that a Django cache has written the record.
    version = f":{cache.version}:".encode()
    return any(version in key or is_signed(record) for key, record in records.rows())
