"""A table of a running cluster that is redrawn each second: in place on a terminal, elsewhere as lines."""

import shutil
import textwrap
from collections.abc import Mapping
from time import monotonic
from typing import Any, Final

from django.core.management.base import OutputWrapper

from django_keyspace.operations.node_status import RequestCounts
from django_keyspace.tools.cluster.diagnosis import Answer, Answers, lag_of, why_no_leader
from django_keyspace.tools.output.tables import duration, table

HEADS: Final = ("node", "role", "term", "applied", "lag", "reads/s", "writes/s", "up", "pid")
LINE_INTERVAL_S: Final = 30.0
NOTHING: Final = "-"


class Rates:
    """Operations per second, from two readings of the counters."""

    def __init__(self) -> None:
        self._last_readings: dict[str, tuple[float, int, RequestCounts]] = {}

    def of(self, reply: Answer, now_s: float) -> tuple[str, str]:
        """Return a node's reads and writes per second since the last reading, and remember this one.

        There are no rates on the first reading, or after a restart, which resets the counters.
        """
        counts = reply.facts["requests"]
        process = reply.facts["process"]
        previous_s, previous_process, previous_counts = self._last_readings.get(reply.name, (now_s, process, counts))
        self._last_readings[reply.name] = (now_s, process, counts)
        if now_s <= previous_s or process != previous_process:
            return NOTHING, NOTHING
        reads, writes = ((counts[kind] - previous_counts[kind]) / (now_s - previous_s) for kind in ("reads", "writes"))
        return f"{reads:,.0f}", f"{writes:,.0f}"


class LiveTable:
    """The table of a cluster's nodes. Call :meth:`show` for each update.

    Arguments:
        stream: a command's output.
        title: the heading above the table.
    """

    def __init__(self, stream: OutputWrapper, title: str) -> None:
        self._stream = stream
        self._title = title
        self._rates = Rates()
        self._is_terminal = stream.isatty()
        self._drawn_rows = 0
        self._printed_state: list[tuple[Any, ...]] = []
        self._printed_s = 0.0

    def show(self, replies: Answers, processes: Mapping[str, str], now_s: float | None = None) -> None:
        """Redraw the table on a terminal. Elsewhere, print a line now and then.

        Arguments:
            replies: the nodes' replies to a request for their status.
            processes: by node name: the process id, or how the process ended.
            now_s: the monotonic clock.
        """
        now_s = monotonic() if now_s is None else now_s
        rows = [self._row(reply, replies, processes, now_s) for reply in replies.answers]
        reasons = why_no_leader(replies)
        if self._is_terminal:
            self._redraw([self._title, "", *table(HEADS, rows), *(f"! {reason}" for reason in reasons)])
        else:
            self._print_changes(replies, processes, rows, now_s)

    def _row(self, reply: Answer, replies: Answers, processes: Mapping[str, str], now_s: float) -> list[str]:
        """Return a node's cells, in the order of ``HEADS``. A node without a status did not reply."""
        process = processes.get(reply.name, NOTHING)
        if reply.status is None:
            # All cells but the name, the role and the process id are blank.
            return [reply.name or str(reply.endpoint), "down", *[NOTHING] * (len(HEADS) - 3), process]
        status = reply.status
        lag = lag_of(reply, replies)
        return [
            reply.name,
            status["role"],
            str(status.get("term", NOTHING)),
            f"{status['applied']:,}" if "applied" in status else NOTHING,
            NOTHING if lag is None else f"{lag:,}",
            # Two cells: the reads and the writes per second.
            *self._rates.of(reply, now_s),
            duration(status["uptime_ms"]),
            process,
        ]

    def _redraw(self, lines: list[str]) -> None:
        # The cursor moves up by rows of the screen, and cannot return to a row that has scrolled away.
        screen = shutil.get_terminal_size()
        rows = [row for line in lines for row in textwrap.wrap(line, screen.columns) or [""]][: screen.lines - 1]
        erase_previous = f"\x1b[{self._drawn_rows}A\x1b[J" if self._drawn_rows else ""
        self._stream.write(erase_previous + "".join(f"{row}\n" for row in rows))
        self._drawn_rows = len(rows)
        self._stream.flush()

    def _print_changes(
        self, replies: Answers, processes: Mapping[str, str], rows: list[list[str]], now_s: float
    ) -> None:
        """Print all rows as one line if a node's role, term or process has changed, or after a quiet interval."""
        state: list[tuple[Any, ...]] = [
            (reply.name, reply.facts.get("role"), reply.facts.get("term"), processes.get(reply.name))
            for reply in replies.answers
        ]
        if state == self._printed_state and now_s - self._printed_s < LINE_INTERVAL_S:
            return
        self._printed_state = state
        self._printed_s = now_s
        self._stream.write("; ".join(map(_as_phrase, rows)))
        self._stream.flush()


def _as_phrase(row: list[str]) -> str:
    """Return a node's row for a log, which has no column heads."""
    node, role, term, applied, _lag, reads, writes, _uptime, process = row
    if process.isdigit():  # otherwise it says how the process ended
        process = f"pid {process}"
    return f"{node} {role}, term {term}, applied {applied}, {reads} reads/s, {writes} writes/s, {process}"
