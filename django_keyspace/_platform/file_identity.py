"""Tells which file or socket a descriptor refers to, so that a reused number can be detected."""

import os
import socket

from django_keyspace._platform import SO_COOKIE
from django_keyspace._utils.interrupts import reraise_interrupt

type Identity = tuple[int, int]
"""Device and inode."""


def identity_of(descriptor: int) -> Identity | None:
    """Return the device and inode of the file that a descriptor refers to now, or None if it is closed."""
    try:
        status = os.fstat(descriptor)
    except OSError as error:
        reraise_interrupt(error)
        return None
    return status.st_dev, status.st_ino


def identity_of_socket(connected: socket.socket) -> bytes | Identity | None:
    """Like :func:`identity_of`, but much cheaper on Linux."""
    if SO_COOKIE:
        try:
            return connected.getsockopt(socket.SOL_SOCKET, SO_COOKIE, 8)
        except OSError as error:  # no longer a socket, or an old kernel
            reraise_interrupt(error)
    return identity_of(connected.fileno())
