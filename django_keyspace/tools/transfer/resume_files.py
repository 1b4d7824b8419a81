"""Files in which long commands save their progress."""

import json
from pathlib import Path
from typing import Any

from django.core.management.base import CommandError

from django_keyspace._utils.permissions import denied_sentence
from django_keyspace.tools.output.files import writing


class NoteFile:
    """A small JSON file that a command keeps up to date and deletes at its end.

    Arguments:
        path: the file; None keeps nothing.
        command: the command's name, for errors.
    """

    def __init__(self, path: str | None, command: str) -> None:
        self.path = Path(path).expanduser() if path else None
        self._command = command

    def __bool__(self) -> bool:
        return self.path is not None

    def read(self) -> dict[str, Any] | None:
        """Return the saved data; None if there is no such file.

        Raises:
            CommandError: the file cannot be read, or was not written by this command.
        """
        if self.path is None:
            return None
        try:
            data = json.loads(self.path.read_text(encoding="utf-8"))
        except FileNotFoundError, NotADirectoryError:
            return None
        except PermissionError as error:
            raise CommandError(denied_sentence(self.path, error)) from error
        except (OSError, ValueError) as error:
            raise self.refusal(error) from error
        if not isinstance(data, dict):
            raise self.refusal("not a JSON object")
        return data

    def refusal(self, reason: object) -> CommandError:
        """Return the error for a file that this command did not write."""
        return CommandError(
            f"{self.path} is no mark of {self._command} ({reason!r:.200}). Nothing was changed. Name another file."
        )

    def write(self, data: dict[str, Any]) -> None:
        """Replace the saved data.

        Raises:
            CommandError: the file cannot be written.
        """
        if self.path is None:
            return
        try:
            with writing(self.path) as stream:
                stream.write(json.dumps(data) + "\n")
        except OSError as error:
            raise CommandError(
                f"The progress file {self.path} cannot be written: {error}. Completed work is kept."
            ) from error

    def remove(self) -> None:
        """Delete the file: the work is done."""
        if self.path is not None:
            self.path.unlink(missing_ok=True)
