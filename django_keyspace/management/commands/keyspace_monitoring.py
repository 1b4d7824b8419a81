"""``manage.py keyspace_monitoring``: alert rules for Prometheus and a dashboard for Grafana, ready to load."""

from __future__ import annotations

from argparse import ArgumentParser
from importlib.resources import files
from typing import Any, Final

from django.core.management.base import BaseCommand

from django_keyspace.management.targets import set_example

FILES: Final = {"alerts": "alerts.yml", "dashboard": "dashboard.json"}


class Command(BaseCommand):
    """Prints one of the files that come with the package."""

    help = "Print Prometheus alert rules or a Grafana dashboard for the nodes' /metrics."
    requires_system_checks = []

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Add the command's arguments."""
        set_example(parser, "keyspace_monitoring alerts > /etc/prometheus/rules/keyspace.yml")
        parser.add_argument("what", choices=sorted(FILES))

    def handle(self, *args: Any, **options: Any) -> None:
        """Print it as it is."""
        file = files("django_keyspace.management") / "monitoring" / FILES[options["what"]]
        self.stdout.write(file.read_text(encoding="utf-8"), ending="")
