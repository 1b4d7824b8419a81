"""Tells which file or socket a descriptor refers to, so that a reused number can be detected."""

from __future__ import annotations

import os

from django_keyspace._utils.interrupts import reraise_interrupt

Identity = tuple[int, int]
"""Device and inode."""


def identity_of(descriptor: int) -> Identity | None:
    """The file that a descriptor stands for now; None if it is closed."""
    try:
        found = os.fstat(descriptor)
    except OSError as error:
        reraise_interrupt(error)
        return None
    return found.st_dev, found.st_ino
