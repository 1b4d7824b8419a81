"""Runs the node commands without a Django project: ``python -m django_keyspace.management keyspace_status ...``.

They work as with ``manage.py``. Unless ``--settings`` is given, the settings contain only this package.
"""

import sys
from collections.abc import Sequence

import django
from django.conf import settings
from django.core.management import ManagementUtility, load_command_class
from django.core.management.base import BaseCommand

from django_keyspace.management.base import COMMANDS


class _Utility(ManagementUtility):
    def main_help_text(self, commands_only: bool = False) -> str:
        return "\n".join(COMMANDS if commands_only else [f"usage: {self.prog_name} COMMAND [flags]", "", *COMMANDS])

    def fetch_command(self, subcommand: str) -> BaseCommand:
        if subcommand not in COMMANDS:
            sys.stderr.write(
                f"Unknown command {subcommand!r}. Choose from {', '.join(COMMANDS)}. Other commands need a site: use its "
                "manage.py.\n"
            )
            sys.exit(2)
        if self.settings_exception is not None:
            sys.exit(f"The settings cannot be loaded: {self.settings_exception}")
        return load_command_class("django_keyspace", subcommand)


def main(arguments: Sequence[str]) -> None:
    """Run a command.

    Arguments:
        arguments: its name and flags.
    """
    has_settings_flag = any(argument.partition("=")[0] == "--settings" for argument in arguments)
    if not settings.configured and not has_settings_flag:
        settings.configure(INSTALLED_APPS=["django_keyspace"], USE_TZ=True)
        django.setup()
    utility = _Utility(["python -m django_keyspace.management", *arguments])
    utility.prog_name = utility.argv[0]
    utility.execute()


if __name__ == "__main__":
    main(sys.argv[1:])
