"""``manage.py keyspace_monitoring``: alert rules for Prometheus and a dashboard for Grafana, ready to load."""

from argparse import ArgumentParser
from importlib.resources import files
from typing import Final

from django_keyspace.management.base import KeyspaceCommand, Options

FILES: Final = {"alerts": "alerts.yml", "dashboard": "dashboard.json"}


class Command(KeyspaceCommand):
    """Prints one of the files that come with the package."""

    help = "Print Prometheus alert rules for folders and nodes, or a Grafana dashboard for the nodes' /metrics."
    example = "keyspace_monitoring alerts > /etc/prometheus/rules/keyspace.yml"
    json_help = None

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Add the command's arguments."""
        parser.add_argument(
            "what", choices=sorted(FILES), help="Alert rules for Prometheus, or a dashboard for Grafana."
        )

    def run(self, options: Options) -> None:
        """Print the file unchanged."""
        file = files("django_keyspace.management") / "monitoring" / FILES[options["what"]]
        self.stdout.write(file.read_text(encoding="utf-8"), ending="")
