"""The core's exceptions. None is public: the driver translates them into the package's errors.

:class:`Refused` is a normal reply to a client, and :class:`BadMessage` is a peer's fault. Neither changes anything. After
:class:`BrokenInvariant` the core stops, and the process must exit.
"""


class RaftError(Exception):
    """Base of all errors of the core."""


class InvalidConfig(RaftError, ValueError):
    """The configuration is inconsistent, or would break a safety guarantee."""


class Refused(RaftError):
    """The core refused the request. Nothing was changed."""


class NotLeader(Refused):
    """Only the leader can do this.

    Arguments:
        leader: id of the node that is believed to be the leader, if any is known. It may be wrong.
    """

    def __init__(self, leader: str | None) -> None:
        where = f"the leader seems to be {leader}" if leader else "the leader is unknown"
        super().__init__(f"This node is not the leader; {where}. Nothing was changed.")
        self.leader = leader


class Overloaded(Refused):
    """A limit has been reached; the same call may succeed later."""


class EntryTooLarge(Refused):
    """The proposal exceeds the size limit of an entry, so retrying cannot help."""


class ChangeRefused(Refused):
    """The membership change is invalid, or not possible at the moment."""


class TransferRefused(Refused):
    """Leadership cannot be transferred to that node, or not at the moment."""


class BadMessage(RaftError, ValueError):
    """A message is malformed or addressed to another node. It was ignored."""


class BrokenInvariant(RaftError):
    """A safety invariant is violated, for example by lost entries or two leaders in a term. The core has stopped."""


class Stopped(RaftError):
    """The core has stopped permanently and accepts no more calls. Restart the node from its disk."""


def require(condition: bool, message: str) -> None:
    """Check an invariant. Unlike `assert`, this also runs under `python -O`.

    Hot paths write ``if ...: require(False, ...)``, so that the message is formatted only on failure.

    Arguments:
        condition: what must hold.
        message: the error message.
    Raises:
        BrokenInvariant: the condition is false.
    """
    if not condition:
        raise BrokenInvariant(message)
