"""Exit codes of a node: a service manager starts it again after 1, and not after 2."""

from __future__ import annotations

import errno
from typing import Final

from django_keyspace.exceptions import ConfigurationError, KeyspaceError, PeerRefused, StorageError

EXIT_FAILED: Final = 1
"""Another start may succeed: a port is in use, a name server is down, the disk failed."""
EXIT_CONFIGURATION: Final = 2
"""Another start would end in the same way, until a person has done something."""
_FOR_GOOD: Final = (errno.EACCES, errno.EPERM)


class CannotListen(ConfigurationError):
    """The node's address cannot be listened on at this moment."""


class NeedsRecovery(StorageError):
    """The node's data must be recovered by an operator; a restart would fail again."""


def cannot_listen(error: ConfigurationError) -> ConfigurationError:
    """Return the error of a listener as one that says whether another start may succeed."""
    cause = error.__cause__
    if isinstance(cause, OSError) and cause.errno not in _FOR_GOOD:
        return CannotListen(str(error))
    return error


def exit_code(error: KeyspaceError) -> int:
    """Return the exit code of a node that ends with an error."""
    if isinstance(error, ConfigurationError | PeerRefused | NeedsRecovery) and not isinstance(error, CannotListen):
        return EXIT_CONFIGURATION
    return EXIT_FAILED


def last_words(error: KeyspaceError) -> str:
    """Return what a node says when it ends with an error."""
    is_early = isinstance(error, ConfigurationError)
    return f"The node did not start{'' if is_early else ' or had to end'}. {error}"
