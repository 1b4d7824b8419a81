"""Tells a path that this user may not look at from one that does not exist."""

import os

from django_keyspace.exceptions import ConfigurationError


def require_permission(path: str) -> None:
    """Raise :class:`ConfigurationError` if this user may not look into a path, or into one of its parents.

    Call it before ``os.path.exists`` and its relatives, which would answer that nothing is there.
    """
    try:
        os.stat(os.path.join(path, os.curdir))  # needs the permission to enter the path, if that is a folder
    except PermissionError as error:
        raise ConfigurationError(denied_sentence(path, error)) from error
    except OSError, ValueError:
        pass  # the caller reports a missing path in its own words


def denied_sentence(path: object, error: PermissionError) -> str:
    """Return the error for a path that the system has refused to this user."""
    return (
        f"{path} cannot be accessed: {error.strerror}. Run the command as the user who owns it, or correct the "
        "permissions of it and its parents."
    )
