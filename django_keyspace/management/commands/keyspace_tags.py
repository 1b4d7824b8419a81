"""``manage.py keyspace_tags``: shows the tags of a key, or invalidates tags."""

from argparse import ArgumentParser

from django.core.management.base import CommandError

from django_keyspace.backend.aliases import alias_config, keyspace_aliases
from django_keyspace.backend.tagging.names import names_of
from django_keyspace.exceptions import KeyspaceError
from django_keyspace.management.base import KeyspaceCommand, Options, listed
from django_keyspace.tools.output.tables import plain
from django_keyspace.tools.output.value_display import INVALIDATED
from django_keyspace.tools.records.keys import add_database_argument, invalidation_sentence, keys_from
from django_keyspace.tools.targets import UnusedStore, add_target_arguments


class Command(KeyspaceCommand):
    """Reads one key, or invalidates tags in every alias that can have them."""

    help = (
        "List the tags of a key, or invalidate tags. A model's tag is app.model, and an object's app.model:PK. Without "
        "--alias or --location, tags are invalidated in every alias."
    )
    example = "keyspace_tags --invalidate prices shop.product:7"

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Add the command's arguments."""
        add_target_arguments(parser)
        flag = parser.add_argument
        flag("key", metavar="KEY", nargs="?", help="The key whose tags to list.")
        flag(
            "--invalidate",
            metavar="TAG",
            nargs="+",
            action="extend",
            help="Turn the values with these tags into misses.",
        )
        flag("--key-prefix", metavar="PREFIX", help="With --invalidate and --location: the site's KEY_PREFIX.")
        add_database_argument(parser)

    def run(self, options: Options) -> None:
        """Invalidate the given tags, or list the tags of the given key."""
        if (options["key"] is None) == (not options["invalidate"]):
            raise CommandError("Give either a key, or --invalidate with tags.")
        invalidates_at_location = options["location"] and options["invalidate"]
        if options["key_prefix"] is not None and not invalidates_at_location:
            raise CommandError("--key-prefix requires --invalidate and --location.")
        if options["invalidate"]:
            self._invalidate(options)
        else:
            self._show_tags(options["key"], options)

    def _show_tags(self, key: str, options: Options) -> None:
        """Print the tags of a key, even if one of them has invalidated its value."""
        keys = keys_from(options)
        record = keys.read(keys.stored(key), keys.now_ms())
        if record is None:
            raise CommandError(f"There is no key {key!r}. {keys.spelling_hint(key)}".rstrip())
        if options["json"]:
            self.write_json({"key": key, "tags": record.tags, "invalidated": record.kind == INVALIDATED})
            return
        self.write_lines(map(plain, record.tags))
        if record.kind == INVALIDATED:
            self.stderr.write("The value is invalidated, so the site reads it as a miss.", str)
        elif not record.tags:
            self.stderr.write("The value has no tags.", str)

    def _invalidate(self, options: Options) -> None:
        """Invalidate the tags in the named alias or location, or else in every evictable alias.

        An unreachable store does not stop the others. All failures are raised together at the end.
        """
        tags = sorted(names_of(options["invalidate"]))
        requested_name = options["location"] or options["using"]
        store_names = (
            [requested_name]
            if requested_name
            else [alias for alias in keyspace_aliases() if alias_config(alias).evictable]
        )
        if not store_names:
            raise CommandError("No evictable alias uses django-keyspace. Name the store with --location.")
        used_tags = set[str]()
        invalidated_stores = list[str]()
        failures = []
        self.effects = lambda: listed("They were invalidated in", invalidated_stores)
        for name in store_names:
            try:
                keys = keys_from(options if requested_name else options | {"using": name})
                used_tags |= keys.invalidate(tags, options["key_prefix"] or "")
                invalidated_stores.append(repr(str(name)))
            except UnusedStore:
                # The store does not exist yet, so it has no values to invalidate.
                continue
            except (KeyspaceError, CommandError) as error:
                failures.append(f"The tags were not invalidated in {str(name)!r}: {error}")
        if failures:
            raise CommandError("\n".join(failures))
        if options["json"]:
            self.write_json({"invalidated": tags, "unused": [tag for tag in tags if tag not in used_tags]})
        elif options["verbosity"]:
            self.write_lines(plain(invalidation_sentence(tag, was_used=tag in used_tags)) for tag in tags)
