"""Formats a node's log: lines of text, or one JSON object per line."""

import json
import logging
import sys
from datetime import UTC, datetime
from types import TracebackType
from typing import Final

_NODE: Final = "django_keyspace.node"


class JsonFormatter(logging.Formatter):
    """One object per record: time (UTC, ISO 8601), level, logger, message, and the traceback if there is one."""

    def format(self, record: logging.LogRecord) -> str:
        """The line of a record."""
        fields = {
            "time": datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds"),
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": record.getMessage(),
        }
        if record.exc_info:
            fields["error"] = self.formatException(record.exc_info)
        return json.dumps(fields, ensure_ascii=False)


def log_line(level: int, message: str, log_format: str) -> str:
    """Format a line of the node's log, even if logging is not set up."""
    return _formatter(log_format).format(logging.LogRecord(_NODE, level, "", 0, "%s", (message,), None))


def json_line(message: str, **extra_fields: object) -> str:
    """Return a line in the format of :class:`JsonFormatter`, with extra fields."""
    return json.dumps(json.loads(log_line(logging.INFO, message, "json")) | extra_fields, ensure_ascii=False)


def _formatter(log_format: str) -> logging.Formatter:
    text = logging.Formatter("%(asctime)s %(levelname)s %(name)s: %(message)s")
    return JsonFormatter() if log_format == "json" else text


def set_up_logging(log_format: str) -> None:
    """Send this process's log to standard error.

    Arguments:
        log_format: ``text`` or ``json``.
    """
    handler = logging.StreamHandler()
    handler.setFormatter(_formatter(log_format))
    logging.basicConfig(level=logging.INFO, handlers=[handler])
    logging.captureWarnings(True)
    sys.excepthook = _log_exception


def _log_exception(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
    """Log an exception that ends the process."""
    if issubclass(kind, KeyboardInterrupt):
        sys.__excepthook__(kind, error, trace)
    else:
        logging.getLogger(_NODE).critical("Exiting after an unhandled exception", exc_info=(kind, error, trace))
