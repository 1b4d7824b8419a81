"""The file that says which databases of a folder their site has left, and where it has gone.

It is a file and no record, so that a process can leave it without opening the store, and a backup does not inherit it.
"""

import json
import os
from typing import Final

from django_keyspace._platform import read_file, remove_file, replace_file, sync_file, sync_folder
from django_keyspace._utils.interrupts import reraise_interrupt
from django_keyspace.store.files.file_ownership import create_file
from django_keyspace.store.files.folder import NEW_SUFFIX, STATE_FILE

MOVED_FILE: Final = "keyspace.moved"
FORMAT: Final = 1


def new_locations(folder: str) -> dict[int, str]:
    """Return the new location of each database that has moved out of a folder."""
    try:
        note = json.loads(read_file(os.path.join(folder, MOVED_FILE)))
        return {int(database): str(location) for database, location in note["databases"].items()}
    except OSError as error:
        reraise_interrupt(error)
        return {}  # if the folder itself cannot be read, opening the store reports that
    except ValueError, LookupError, TypeError, AttributeError:
        return {}


def note_move(folder: str, database: int, location: str) -> None:
    """Record that a database has moved to a location. Raises OSError."""
    _save(folder, new_locations(folder) | {database: location})


def forget_move(folder: str, database: int) -> None:
    """Record that a database is in use again. Raises OSError."""
    locations = new_locations(folder)
    if locations.pop(database, None) is not None:
        _save(folder, locations)


def _save(folder: str, locations: dict[int, str]) -> None:
    path = os.path.join(folder, MOVED_FILE)
    if locations:
        # Several workers may make their first write at once.
        temporary = f"{path}.{os.urandom(4).hex()}{NEW_SUFFIX}"
        descriptor = create_file(temporary, os.O_WRONLY | os.O_CREAT, for_path=os.path.join(folder, STATE_FILE))
        with open(descriptor, "wb") as file:
            file.write(json.dumps({"format": FORMAT, "databases": locations}).encode())
            file.flush()
            sync_file(file.fileno())
        replace_file(temporary, path)
    else:
        remove_file(path)
    sync_folder(folder)
