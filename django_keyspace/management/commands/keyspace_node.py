"""``manage.py keyspace_node``: run a node, with the flags of ``python -m django_keyspace.node``."""

from __future__ import annotations

import logging
import sys
from argparse import ArgumentParser
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from django.conf import settings
from django.core.management.base import CommandError

from django_keyspace.exceptions import ConfigurationError, KeyspaceError
from django_keyspace.management.base import KeyspaceCommand
from django_keyspace.node.app import run
from django_keyspace.node.cli import add_arguments, command_of, config_from, log_format_of
from django_keyspace.node.config import parse_listen
from django_keyspace.node.config_check import check
from django_keyspace.node.exit_codes import EXIT_CONFIGURATION, exit_code, last_words
from django_keyspace.node.log_format import log_line, set_up_logging
from django_keyspace.protocol.security import is_loopback

DEVELOPMENT_FOLDER: Final = "keyspace-node"
_DEPLOYMENT_FLAGS: Final = ("id", "data", "config", "peer", "join", "log")
_CACHES_ENTRY: Final = """
This is a development node. Ctrl-C stops it. To use it, put this into your settings:

CACHES = {
    "default": {
        "BACKEND": "django_keyspace.backend.KeyspaceCache",
        "LOCATION": "%s",
    }
}
"""


class Command(KeyspaceCommand):
    """Serves until SIGTERM or SIGINT. Flags that are not given come from ``settings.KEYSPACE["NODE"]``."""

    help = "Run a keyspace node: a process that serves one store. Without arguments, a development node on loopback."
    json_help = None

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Add the node's flags, with the site's defaults."""
        try:
            add_arguments(parser, _site_values())
        except ConfigurationError as error:
            raise CommandError(f'settings.KEYSPACE["NODE"]: {error}', returncode=EXIT_CONFIGURATION) from error

    def handle(self, *args: Any, **options: Any) -> None:
        """Run the node."""
        site = _site_values()
        log_format = log_format_of(options, site)
        if not logging.getLogger("django_keyspace.node").hasHandlers():
            set_up_logging(log_format)
        try:
            is_development = _is_development(options, site)
            if is_development:
                options |= {
                    "id": "dev",
                    "data": str(Path(getattr(settings, "BASE_DIR", ""), DEVELOPMENT_FOLDER).absolute()),
                }
            config = config_from(options, site)
            if options["check"]:
                self.stdout.write("\n".join(check(config)))
                return
            config = replace(config, command=command_of(options, sys.argv[0], "keyspace_node"))
            run(config, on_ready=self._print_settings if is_development and log_format == "text" else None)
        except KeyspaceError as error:
            if log_format == "json":
                self.stderr.write(log_line(logging.CRITICAL, last_words(error), log_format))
                sys.exit(exit_code(error))
            raise CommandError(last_words(error), returncode=exit_code(error)) from error

    def _print_settings(self, location: str) -> None:
        self.stdout.write(_CACHES_ENTRY % location)
        self.stdout.flush()


def _is_development(options: dict[str, Any], site: dict[str, Any]) -> bool:
    """Return whether the node may choose its name and folder. A deployment that forgot one of them must get an error."""
    if any(options.get(flag) is not None or flag.upper() in site for flag in _DEPLOYMENT_FLAGS):
        return False
    listen = options.get("listen") or site.get("LISTEN")
    return not listen or is_loopback(parse_listen(str(listen))[0])


def _site_values() -> dict[str, Any]:
    values: dict[str, Any] = getattr(settings, "KEYSPACE", {}).get("NODE", {})
    return values
