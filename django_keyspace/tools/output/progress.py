"""Progress reporting: one line that is redrawn on a terminal, a line now and then in a log."""

import time
from typing import Final, Self

from django.core.management.base import OutputWrapper

_BAR_CHARACTERS: Final = 30
_TERMINAL_INTERVAL_S: Final = 0.1
_LOG_INTERVAL_S: Final = 10.0


class Progress:
    """A count towards a total, shown while a ``with`` block runs.

    Arguments:
        stream: where to write: a command's ``stderr``.
        verb: what is being done, such as ``Imported``.
        noun: what is counted, such as ``records``.
        total: how many there will be, or None if unknown.
        done: how many are already done, for work that resumes.
        quiet: write nothing.
    """

    def __init__(
        self,
        stream: OutputWrapper,
        verb: str,
        noun: str,
        *,
        total: int | None = None,
        done: int = 0,
        quiet: bool = False,
    ) -> None:
        self.done = done
        self._stream = stream
        self._verb = verb
        self._noun = noun
        self._total = total
        self._quiet = quiet
        self._is_terminal = stream.isatty()
        self._interval_s = _TERMINAL_INTERVAL_S if self._is_terminal else _LOG_INTERVAL_S
        self._started_at_s = self._drawn_at_s = time.monotonic()
        self._done_at_start = done
        self._drawn_width = 0

    def __enter__(self) -> Self:
        self._started_at_s = time.monotonic()
        return self

    def __exit__(self, *error: object) -> None:
        if self._drawn_width:
            self._draw()
            self._stream.write("", str)

    def advance(self, number: int) -> None:
        """Count ``number`` more, and show it if it is time to."""
        self.done += number
        now_s = time.monotonic()
        if not self._quiet and now_s - self._drawn_at_s >= self._interval_s:
            self._drawn_at_s = now_s
            self._draw()

    def text(self) -> str:
        """Return the line to show: a bar, the count and the speed."""
        per_s = (self.done - self._done_at_start) / max(time.monotonic() - self._started_at_s, 0.001)
        if not self._total:
            return f"{self._verb} {self.done:,} {self._noun}, {per_s:,.0f}/s"
        share = min(self.done / self._total, 1.0)
        bar = ("#" * round(share * _BAR_CHARACTERS)).ljust(_BAR_CHARACTERS, ".")
        return f"[{bar}] {share:4.0%}  {self._verb} {self.done:,} of {self._total:,} {self._noun}, {per_s:,.0f}/s"

    def _draw(self) -> None:
        text = self.text()
        if self._is_terminal:
            self._stream.write("\r" + text.ljust(self._drawn_width), str, ending="")
            self._drawn_width = len(text)
        else:
            self._stream.write(text, str)
        self._stream.flush()
