"""Compares and combines the records that were read from temporary stores."""

type Records = dict[bytes, bytes]
"""The records of a database, by key."""
type Changes = dict[bytes, bytes | None]
"""The records that some keys are to have. None deletes a key."""


def differences(before: Records, after: Records) -> Changes:
    """Return the changes that turn one set of records into another."""
    changes: Changes = dict.fromkeys(before.keys() - after.keys())
    changes.update(after.items() - before.items())
    return changes


def apply_changes(records: Records, changes: Changes) -> None:
    """Change some records in place."""
    for key, record in changes.items():
        if record is None:
            records.pop(key, None)
        else:
            records[key] = record


def with_changes(records: Records, changes: Changes) -> Records:
    """Return a changed copy of some records."""
    changed = dict(records)
    apply_changes(changed, changes)
    return changed
