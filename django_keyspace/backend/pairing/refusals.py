"""The errors for a store that is not the site's own."""

from django_keyspace.backend.pairing.sql_table import Row
from django_keyspace.exceptions import WrongStore
from django_keyspace.store.records.store_mark import Mark


def lost_store(alias: str, location: str, mark: Mark, row: Row) -> WrongStore:
    """Return the error for a store whose mark contradicts the site's row."""
    if mark.store_id is None:
        finding = "is empty or new"
        restore = f"restore it with manage.py keyspace_restore BACKUP --alias {alias}"
    else:
        finding = "is another one"
        restore = "restore it into a new folder with manage.py keyspace_restore BACKUP --data FOLDER"
    return WrongStore(
        f"The alias {alias!r} has lost its store. SQL records that the site had one at {row.location} on "
        f"{row.recorded_at}, but the store at {location} {finding}. Check LOCATION, the environment and the volume. "
        f"If the data is gone, {restore}, and restart the site. {_adoption_advice(alias)}"
    )


def moved_store(alias: str, folder: str, new_location: str) -> WrongStore:
    """Return the error for a folder that the site has left."""
    return WrongStore(
        f"The alias {alias!r} has moved to {new_location}, so the store in {folder} is out of date. Check LOCATION and "
        "the environment of this process. To move back, move the folder aside, and fill a new one with keyspace_copy or "
        f"keyspace_restore. {_adoption_advice(alias)}"
    )


def _adoption_advice(alias: str) -> str:
    return f"To carry on with this store as it is, run manage.py keyspace_adopt {alias}."
