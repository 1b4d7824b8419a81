"""Tells which file or socket a descriptor refers to, so that a reused number can be detected."""

from __future__ import annotations

import os
import socket
import sys

from django_keyspace._utils.interrupts import reraise_interrupt

Identity = tuple[int, int]
"""Device and inode."""

_SO_COOKIE = 57 if sys.platform == "linux" and os.uname().machine in ("x86_64", "aarch64") else 0
"""The socket option for a number that Linux gives to no other socket. ``socket`` has no name for it."""


def identity_of(descriptor: int) -> Identity | None:
    """The file that a descriptor stands for now; None if it is closed."""
    try:
        found = os.fstat(descriptor)
    except OSError as error:
        reraise_interrupt(error)
        return None
    return found.st_dev, found.st_ino


def identity_of_socket(connected: socket.socket) -> bytes | Identity | None:
    """Like :func:`identity_of`, but much cheaper on Linux."""
    if _SO_COOKIE:
        try:
            return connected.getsockopt(socket.SOL_SOCKET, _SO_COOKIE, 8)
        except OSError as error:  # no longer a socket, or an old kernel
            reraise_interrupt(error)
    return identity_of(connected.fileno())
