"""Time every feature beside what a site would otherwise use, and print one Markdown table, worst first.

    python benchmarks/features.py
    python benchmarks/features.py --cases "^model|admin" --only folder,postgresql
    python benchmarks/features.py --beside ../last-release --only folder,node --rounds 9

The same small site runs on each backend, in a process of its own. A figure is the processor time of one call, for the site
and its servers together. The sites take turns, and a ratio is the median of the rounds' ratios. All processes share one
processor, because waking another one costs more than a call. Linux only.
"""

import argparse
import importlib.util
import json
import multiprocessing
import os
import re
import signal
import subprocess
import sys
from contextlib import ExitStack
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

if __name__ == "__main__":
    sys.path[0] = str(Path(__file__).resolve().parent.parent)

from benchmarks import figures, peers, report, rounds
from benchmarks.durable_places import find_pg_ctl
from benchmarks.feature_site import settings
from benchmarks.feature_site.case import CACHES, SQL, Case
from benchmarks.feature_site.process import CASES
from benchmarks.measures import NotMeasured, Subject, WrongAnswer
from benchmarks.servers import ROOT, STOP_TIMEOUT_SECONDS, Workspace, child_environment

OURS = ("folder", "node", "cluster")
BESIDE = "-beside"
"""Ends the name of a site that runs the other release."""
TITLES = peers.TITLES | {"postgresql": "PostgreSQL", "sqlite": "SQLite", BESIDE: "Other release"}
Times = dict[str, list[float]]
"""The microseconds of one case in each round, by site."""


def start_site(name: str, options: argparse.Namespace, workspace: Workspace, stack: ExitStack) -> Connection:
    """Start a site and its servers, which run until the stack closes. Returns the pipe to the site's process."""
    backend = name.removesuffix(BESIDE)
    root = options.beside.resolve() if name.endswith(BESIDE) else ROOT
    folder = workspace.folder(f"{name}-site")
    if backend in OURS:
        values = settings.on_keyspace(backend, folder, root, workspace, stack)
    elif backend in SQL:
        values = settings.on_database(backend, folder, stack)
    else:
        values = settings.on_cache(backend, folder, workspace, stack)
    values["SCALE"] = options.scale
    (folder / "site_settings.py").write_text("".join(f"{setting} = {value!r}\n" for setting, value in values.items()))
    # Python looks in the site's folder first. So the package comes from the chosen release, and the cases from this one.
    (folder / "django_keyspace").symlink_to(root / "django_keyspace")
    environment = child_environment() | {"DJANGO_SETTINGS_MODULE": "site_settings"}
    environment.pop("PYTHONDONTWRITEBYTECODE", None)  # or each start would compile the package
    pipe, sites_end = multiprocessing.Pipe()
    with sites_end:
        command = [sys.executable, "-m", "benchmarks.feature_site.process", str(sites_end.fileno())]
        process = subprocess.Popen(
            command, cwd=folder, env=environment, stdout=sys.stderr, pass_fds=[sites_end.fileno()]
        )
    stack.callback(process.kill)
    stack.callback(process.wait, STOP_TIMEOUT_SECONDS)
    stack.callback(pipe.close)
    return pipe


class Turns:
    """One case, as :func:`rounds.run` drives it."""

    def __init__(self, case: Case, pipes: dict[str, Connection]) -> None:
        self._case = case
        self._pipes = pipes
        self._results: dict[str, str | None] = {}

    def prepare(self, subject: Subject) -> None:
        """Set the case up on a site, and compare its result with those of the earlier sites."""
        result = self._ask(subject, "prepare")
        for name, expected in self._results.items():
            if result != expected:
                raise WrongAnswer(f"it returned {result:.100}, but {name} returned {expected:.100}")
        self._results[subject.name] = result

    def batch(self, subject: Subject) -> list[float]:
        """Return the microseconds of a call in one turn."""
        return [self._ask(subject, "turn")]

    def close(self) -> None:
        """Do nothing: the sites go on to the next case."""

    def _ask(self, subject: Subject, method: str) -> Any:
        pipe = self._pipes[subject.name]
        pipe.send((method, self._case.title))
        outcome, content = pipe.recv()
        if outcome == "skipped":
            raise NotMeasured(content)
        if outcome == "error":
            raise RuntimeError(content)
        return content


def runs_on(case: Case, name: str) -> bool:
    """Return whether a site can run a case."""
    return name in case.peers or name.removesuffix(BESIDE) in OURS


def measure(cases: list[Case], names: list[str], options: argparse.Namespace) -> tuple[dict[str, Times], list[str]]:
    """Return the times of each case by its title, and a line for each site that has failed in a case."""
    times: dict[str, Times] = {}
    failures = []
    with Workspace() as workspace, ExitStack() as stack:
        workspace.path.chmod(0o711)  # under root, PostgreSQL runs as another user
        pipes = {name: start_site(name, options, workspace, stack) for name in names}
        for case in cases:
            report.progress(case.title)
            subjects = [Subject(name, name, None) for name in names if runs_on(case, name)]
            rows = rounds.run(Turns(case, pipes), subjects, options.rounds, report.progress)
            times[case.title] = {}
            for name, row in rows.items():
                if row.error:
                    failures.append(f"{case.title}, on {name}: {row.error}")
                elif not row.skipped:
                    times[case.title][name] = [samples[0] for samples in row.rounds if samples]
    return times, failures


def ratios(times: Times, column: str) -> list[float]:
    """Return the times of our sites, divided by that of a peer, or by their own in the other release."""
    medians = []
    for name in OURS:
        divisor = name + BESIDE if column == BESIDE else column
        if ratio := figures.ratio(times.get(name, []), times.get(divisor, [])):
            medians.append(ratio.median)
    return medians


def table(times: dict[str, Times]) -> str:
    """Return the table. The rows are sorted by their highest ratio to the other release, or else to their first peer."""
    ours = [name for name in OURS if any(name in row for row in times.values())]
    columns = [column for column in (BESIDE, *CACHES, *SQL) if any(ratios(row, column) for row in times.values())]

    def worst_ratio(title: str) -> float:
        for column in (BESIDE, *CASES[title].peers):
            if row_ratios := ratios(times[title], column):
                return max(row_ratios)
        return 0

    headings = [f"{TITLES[name]}, µs" for name in ours] + [f"÷ {TITLES[column]}" for column in columns]
    lines = [f"| Case | {' | '.join(headings)} |", "|---|" + "---:|" * len(headings)]
    for title in sorted(times, key=worst_ratio, reverse=True):
        row = times[title]
        cells = [f"{figures.median(row[name]):,.0f}" if name in row else "" for name in ours]
        cells += [" / ".join(map(_ratio_text, ratios(row, column))) for column in columns]
        lines.append(f"| {title} | {' | '.join(cells)} |")
    return "\n".join(lines)


def _ratio_text(ratio: float) -> str:
    if ratio < 2:
        return f"{ratio:.2f}"
    return f"{ratio:.1f}" if ratio < 10 else f"{ratio:.0f}"


def _missing(name: str) -> str | None:
    """Return why a backend cannot run here, or None."""
    if name == "postgresql" and not (find_pg_ctl() and importlib.util.find_spec("psycopg")):
        return "it needs the program pg_ctl and the package psycopg"
    return peers.missing(name)


def chosen_sites(parser: argparse.ArgumentParser, options: argparse.Namespace, cases: list[Case]) -> list[str]:
    """Return the sites of ``--only`` and ``--beside`` that the cases need, and report those that cannot run here."""
    backends = (*OURS, *CACHES, *SQL)
    names = []
    for name in options.only.split(","):
        if name not in backends:
            parser.error(f"--only: {name} is not one of {', '.join(backends)}.")
        if reason := _missing(name):
            report.progress(f"{name} is left out: {reason}")
        elif any(runs_on(case, name) for case in cases):
            names.append(name)
            if options.beside and name in OURS:
                names.append(name + BESIDE)
    return names


def main() -> None:
    """The command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    default_sites = ",".join(("folder", "node", *CACHES, *SQL))
    parser.add_argument("--cases", type=re.compile, default="", metavar="REGEX", help="the cases whose titles match")
    parser.add_argument("--only", default=default_sites, help="these backends (%(default)s); cluster is three nodes")
    parser.add_argument("--rounds", type=int, default=5, help="turns of each backend (%(default)s)")
    parser.add_argument("--scale", type=float, default=1, help="multiplies the stored objects, members and keys")
    parser.add_argument("--beside", type=Path, metavar="CLONE", help="also measure the release in this folder")
    parser.add_argument("--json", type=Path, help="write the microseconds of each round to this file")
    options = parser.parse_args()
    if options.beside and not (options.beside / "django_keyspace").is_dir():
        parser.error(f"--beside: {options.beside} is not a clone of this repository.")
    cases = [case for title, case in CASES.items() if options.cases.search(title)]
    if not cases:
        parser.error(f"--cases: no title matches {options.cases.pattern}.")
    names = chosen_sites(parser, options, cases)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stops the servers, and removes their files
    os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
    times, failures = measure(cases, names, options)
    if options.json:
        options.json.write_text(json.dumps(times) + "\n")
    print(table(times))
    if failures:
        sys.exit("\n".join(["These cases have failed:", *failures]))


if __name__ == "__main__":
    main()
