"""The errors of ``codec.py``."""

from pickle import PickleError  # noqa: TID251

from django_keyspace.exceptions import CannotSerialize


class CannotPickle(CannotSerialize, PickleError):
    """Pickle cannot serialize this value. It is a ``PickleError``, as Django's other backends raise."""


class Unreadable(Exception):
    """A record that this alias cannot read. It stays inside the backend: callers see a miss."""
