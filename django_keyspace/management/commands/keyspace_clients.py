"""``manage.py keyspace_clients``: lists the clients of a store."""

import os
from argparse import ArgumentParser
from typing import Any, Final

from django_keyspace._platform.open_files import users_of
from django_keyspace.management.base import KeyspaceCommand, Options
from django_keyspace.protocol.process_name import process_name
from django_keyspace.store.files.folder import DATA_FILE
from django_keyspace.tools.cluster.node_reports import ask_reports
from django_keyspace.tools.output.tables import duration, plain, table
from django_keyspace.tools.targets import add_target_arguments, target_from
from django_keyspace.tools.top import window_of

HEADS: Final = ("node", "address", "process", "site", "calls/s", "connected")
FOLDER_HEADS: Final = ("process", "site", "running", "command")
COMMAND_CHARACTERS: Final = 60


class Command(KeyspaceCommand):
    """Lists each node's connections, or the processes that have a folder open."""

    help = (
        "List the clients connected to the nodes, with their address, process, settings module and call rate. For a "
        "folder, list the processes on this host that have it open. Only root sees the processes of other users."
    )
    example = "keyspace_clients --location keyspace://10.0.0.1:7080"

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Add the command's arguments."""
        add_target_arguments(parser)
        parser.add_argument(
            "--seconds",
            type=float,
            default=1.0,
            metavar="S",
            help="Seconds to count calls for, at most 60 (default: 1).",
        )

    def run(self, options: Options) -> None:
        """Print the connections of each node, busiest first. For a folder, print the processes that have it open."""
        window_ms = window_of(options["seconds"])
        target = target_from(options)
        if target.nodes is None:
            self._show_processes(users_of(os.path.join(target.name, DATA_FILE)), options["json"])
            return
        reports, node_warnings = ask_reports(target.nodes, "clients", window_ms)
        own_process = process_name()
        clients = [
            {"node": node, **client}
            for node, report in sorted(reports.items())
            for client in report
            if client["process"] != own_process or client["calls_per_s"]  # leave out this command's own connections
        ]
        clients.sort(key=lambda client: -(client["calls_per_s"] or 0))
        if options["json"]:
            self.write_json(clients)
        elif not clients:
            self.stdout.write("No other process is connected.")
        else:
            self.write_lines(table(HEADS, [_client_row(client) for client in clients]))
        for warning in node_warnings:
            self.stderr.write(f"! {plain(warning)}", self.style.WARNING)

    def _show_processes(self, processes: list[dict[str, Any]], as_json: bool) -> None:
        """Print the processes that have a folder's store open, as JSON or as a table."""
        if as_json:
            self.write_json(processes)
            return
        if not processes:
            self.stdout.write("No other process has the store open.")
            return
        rows = [
            [
                str(process["process"]),
                process["site"] or "-",
                duration(process["running_s"] * 1000),
                process["command"][:COMMAND_CHARACTERS],
            ]
            for process in processes
        ]
        self.write_lines(table(FOLDER_HEADS, rows))


def _client_row(client: dict[str, Any]) -> list[str]:
    calls_per_s = client["calls_per_s"]
    return [
        client["node"],
        client["address"],
        client["process"] or "-",
        client["site"] or "-",
        "-" if calls_per_s is None else f"{calls_per_s:,.0f}",
        duration(client["connected_s"] * 1000),
    ]
