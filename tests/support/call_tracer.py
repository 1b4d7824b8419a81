"""Notes which of some functions of the package a process calls.

It imports only the standard library, so that a node can load a copy of it as ``sitecustomize``.
"""

import os
import sys
import threading
from collections.abc import Callable, Collection
from pathlib import Path
from types import FrameType

FOLDER_VARIABLE = "CALL_TRACER_FOLDER"
NAMES_VARIABLE = "CALL_TRACER_NAMES"


def make_tracer(folder: Path, names: Collection[str]) -> Callable[[FrameType, str, object], None]:
    """Return a profile function that appends calls to the file of this process in ``folder``, while that folder exists."""
    file = folder / str(os.getpid())

    def note(frame: FrameType, event: str, argument: object) -> None:
        code = frame.f_code
        if event != "call" or code.co_qualname not in names:
            return
        _, package, path = Path(code.co_filename).as_posix().rpartition("/django_keyspace/")
        if package and folder.exists():
            with file.open("a") as calls:
                calls.write(f"{code.co_qualname} in {path}\n")

    return note


def traced_calls(folder: Path, pid: int) -> list[str]:
    """Return the calls that a process has noted, in order."""
    file = folder / str(pid)
    return file.read_text().splitlines() if file.exists() else []


if __name__ == "sitecustomize":
    tracer = make_tracer(Path(os.environ[FOLDER_VARIABLE]), set(os.environ[NAMES_VARIABLE].split()))
    threading.setprofile(tracer)
    sys.setprofile(tracer)
