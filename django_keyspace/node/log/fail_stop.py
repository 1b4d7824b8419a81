"""Stops the node on an unexpected exception."""

import functools
from collections.abc import Callable
from typing import Concatenate, Protocol

from django_keyspace.node.raft import BadMessage


class CanFail(Protocol):
    """An object that can stop its node."""

    is_over: bool

    def fail(self, error: BaseException) -> None:
        """Stop the node."""


def fail_stop[T: CanFail, **P](method: Callable[Concatenate[T, P], None]) -> Callable[Concatenate[T, P], None]:
    """Make an unexpected exception in a method stop its node. Once the node has stopped, the method does nothing."""

    @functools.wraps(method)
    def guarded(self: T, /, *arguments: P.args, **keywords: P.kwargs) -> None:
        if self.is_over:
            return
        try:
            method(self, *arguments, **keywords)
        except BadMessage:
            raise  # the peer's fault
        except Exception as error:
            self.fail(error)

    return guarded
