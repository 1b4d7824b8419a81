"""``manage.py keyspace_clients``: who uses a store."""

from __future__ import annotations

import json
from argparse import ArgumentParser
from typing import Any, Final

from django.core.management.base import BaseCommand, CommandError

from django_keyspace.exceptions import KeyspaceError
from django_keyspace.management.cluster.node_reports import ask_reports
from django_keyspace.management.output.tables import duration, plain, table
from django_keyspace.management.processes import users_of
from django_keyspace.management.targets import add_target_arguments, target_from
from django_keyspace.protocol.process_name import process_name

HEADS: Final = ("node", "address", "process", "site", "calls/s", "connected")
FOLDER_HEADS: Final = ("process", "site", "running", "command")
COMMAND_CHARACTERS: Final = 60


class Command(BaseCommand):
    """Asks each node who is connected, or the system who has a folder open."""

    help = (
        "List the clients connected to the nodes, with their address, process, settings module and call rate. "
        "For a folder, list the processes on this host that have it open."
    )
    requires_system_checks = []

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Add the command's arguments."""
        add_target_arguments(parser, "keyspace_clients --location keyspace://10.0.0.1:7080")
        parser.add_argument(
            "--seconds",
            type=float,
            default=1.0,
            metavar="S",
            help="Seconds to count calls for, at most 60 (default: 1).",
        )
        parser.add_argument("--json", action="store_true", help="Print the result as JSON.")

    def handle(self, *args: Any, **options: Any) -> None:
        """Watch, and show."""
        window_ms = window_of(options["seconds"])
        target = target_from(options)
        try:
            if target.place is None:
                self._show_processes(users_of(target.name), options["json"])
                return
            reports, silent = ask_reports(target.place, "clients", window_ms)
        except KeyspaceError as error:
            raise CommandError(str(error)) from error
        own = process_name()
        clients = [
            {"node": node, **client}
            for node, report in sorted(reports.items())
            for client in report
            if client["process"] != own or client["calls_per_s"]  # not the connections that ask this
        ]
        clients.sort(key=lambda client: -(client["calls_per_s"] or 0))
        if options["json"]:
            self.stdout.write(json.dumps(clients, indent=2))
        elif not clients:
            self.stdout.write("No other process is connected.")
        else:
            for line in table(HEADS, [_row(client) for client in clients]):
                self.stdout.write(line)
        for sentence in silent:
            self.stderr.write(f"! {plain(sentence)}", self.style.WARNING)

    def _show_processes(self, processes: list[dict[str, Any]], as_json: bool) -> None:
        if as_json:
            self.stdout.write(json.dumps(processes, indent=2))
            return
        if not processes:
            self.stdout.write("No other process has the store open.")
            return
        rows = [
            [
                str(one["process"]),
                one["site"] or "-",
                duration(one["running_s"] * 1000),
                one["command"][:COMMAND_CHARACTERS],
            ]
            for one in processes
        ]
        for line in table(FOLDER_HEADS, rows):
            self.stdout.write(line)


def window_of(seconds: float) -> int:
    """Milliseconds of ``--seconds``. Raises :class:`CommandError`."""
    if not 0 < seconds <= 60:
        raise CommandError(f"--seconds must be greater than 0 and at most 60, not {seconds}.")
    return max(round(seconds * 1000), 1)


def _row(client: dict[str, Any]) -> list[str]:
    calls = client["calls_per_s"]
    return [
        client["node"],
        client["address"],
        client["process"] or "-",
        client["site"] or "-",
        "-" if calls is None else f"{calls:,.0f}",
        duration(client["connected_s"] * 1000),
    ]
