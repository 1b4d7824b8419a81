"""A table of a running cluster that is redrawn each second: in place on a terminal, elsewhere as lines."""

from __future__ import annotations

import importlib
import shutil
import textwrap
from collections.abc import Mapping
from contextlib import ExitStack
from time import monotonic
from typing import Any, Final, Self

from django.core.management.base import OutputWrapper

from django_keyspace.management.cluster.diagnosis import Answer, Answers, lag_of, why_no_leader
from django_keyspace.management.output.tables import duration, table

HEADS: Final = ("node", "role", "term", "applied", "lag", "reads/s", "writes/s", "up", "pid")
LINE_INTERVAL_S: Final = 30.0
NOTHING: Final = "-"


class Rates:
    """Operations per second, from two readings of the counters."""

    def __init__(self) -> None:
        self._before: dict[str, tuple[float, int, Mapping[str, int]]] = {}

    def of(self, answer: Answer, now_s: float) -> tuple[str, str]:
        """Return a node's reads and writes per second since the last reading."""
        counts = answer.facts["requests"]
        process = answer.facts["process"]
        then_s, before_process, before = self._before.get(answer.name, (now_s, process, counts))
        self._before[answer.name] = (now_s, process, counts)
        if now_s <= then_s or process != before_process:
            return NOTHING, NOTHING
        reads, writes = ((counts[kind] - before[kind]) / (now_s - then_s) for kind in ("reads", "writes"))
        return f"{reads:,.0f}", f"{writes:,.0f}"


class LiveTable:
    """The table of a cluster's nodes, in a ``with``.

    Arguments:
        stream: a command's output.
        title: the heading above the table.
    """

    def __init__(self, stream: OutputWrapper, title: str, *, no_color: bool = False) -> None:
        self._no_color = no_color
        self._stream = stream
        self._title = title
        self._rates = Rates()
        self._is_terminal = stream.isatty()
        self._stack = ExitStack()
        self._live: Any = None
        self._height = 0
        self._printed: list[tuple[Any, ...]] = []
        self._printed_s = 0.0

    def __enter__(self) -> Self:
        if self._is_terminal:
            self._live = _rich_live(self._stack, self._stream, self._no_color)
        return self

    def __exit__(self, *error: object) -> None:
        self._stack.close()

    def show(self, answers: Answers, processes: Mapping[str, str], now_s: float | None = None) -> None:
        """Redraw it.

        Arguments:
            answers: the nodes' replies.
            processes: by name: the process, or how it ended.
            now_s: the monotonic clock.
        """
        now_s = monotonic() if now_s is None else now_s
        rows = [self._row(answer, answers, processes, now_s) for answer in answers.answers]
        reasons = why_no_leader(answers)
        if self._live is not None:
            self._live.update(_rich_table(self._title, rows, reasons), refresh=True)
        elif self._is_terminal:
            self._redraw([self._title, "", *table(HEADS, rows), *(f"! {reason}" for reason in reasons)])
        else:
            self._print_changes(answers, processes, rows, now_s)

    def _row(self, answer: Answer, answers: Answers, processes: Mapping[str, str], now_s: float) -> list[str]:
        process = processes.get(answer.name, NOTHING)
        if answer.status is None:
            return [answer.name or str(answer.endpoint), "down", *[NOTHING] * (len(HEADS) - 3), process]
        status = answer.status
        lag = lag_of(answer, answers)
        return [
            answer.name,
            status["role"],
            str(status.get("term", NOTHING)),
            f"{status['applied']:,}" if "applied" in status else NOTHING,
            NOTHING if lag is None else f"{lag:,}",
            *self._rates.of(answer, now_s),
            duration(status["uptime_ms"]),
            process,
        ]

    def _redraw(self, lines: list[str]) -> None:
        # The cursor moves up by rows of the screen, and cannot return to a row that has scrolled away.
        screen = shutil.get_terminal_size()
        rows = [row for line in lines for row in textwrap.wrap(line, screen.columns) or [""]][: screen.lines - 1]
        back = f"\x1b[{self._height}A\x1b[J" if self._height else ""
        self._stream.write(back + "".join(f"{row}\n" for row in rows))
        self._height = len(rows)
        self._stream.flush()

    def _print_changes(
        self, answers: Answers, processes: Mapping[str, str], rows: list[list[str]], now_s: float
    ) -> None:
        """Print a line if something notable has changed, or if none was printed for a while."""
        state: list[tuple[Any, ...]] = [
            (answer.name, answer.facts.get("role"), answer.facts.get("term"), processes.get(answer.name))
            for answer in answers.answers
        ]
        if state == self._printed and now_s - self._printed_s < LINE_INTERVAL_S:
            return
        self._printed = state
        self._printed_s = now_s
        self._stream.write("; ".join(map(_as_phrase, rows)))
        self._stream.flush()


def _as_phrase(row: list[str]) -> str:
    """Return a node's row for a log, which has no column heads."""
    node, role, term, applied, _lag, reads, writes, _uptime, process = row
    if process.isdigit():  # otherwise it says how the process ended
        process = f"pid {process}"
    return f"{node} {role}, term {term}, applied {applied}, {reads} reads/s, {writes} writes/s, {process}"


def _rich_live(stack: ExitStack, stream: OutputWrapper, no_color: bool) -> Any:
    """The live display of rich, if that is installed."""
    try:
        live = importlib.import_module("rich.live")
        console = importlib.import_module("rich.console")
    except ImportError:
        return None
    # Django's wrapper ends each piece with a newline.
    file = getattr(stream, "_out", stream)
    return stack.enter_context(
        live.Live(console=console.Console(file=file, no_color=no_color or None), auto_refresh=False)
    )


def _rich_table(title: str, rows: list[list[str]], reasons: list[str]) -> Any:
    tables = importlib.import_module("rich.table")
    # With borders, rich cuts off the process ids in 80 columns, and the settings above the table scroll away sooner.
    found = tables.Table(title=title, caption="\n".join(reasons) or None, box=None, pad_edge=False)
    for head in HEADS:
        found.add_column(head, justify="left" if head in ("node", "role") else "right", no_wrap=True)
    styles = {"leader": "bold green", "down": "bold red"}
    for row in rows:
        found.add_row(*row, style=styles.get(row[1]))
    return found
