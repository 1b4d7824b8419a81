"""Refuses a client, node or member whose release is too old to work with this one.

Consecutive releases work together. The versions of the protocols cannot enforce that, because most releases only add
optional fields. So each hello also names its sender's release.
"""

import re
from typing import Final

from django_keyspace.exceptions import ProtocolError

OLDEST_RELEASE: Final = "0.20.0"
"""The oldest release whose clients and nodes work with this one."""
_MAJOR_AND_MINOR: Final = re.compile(r"([0-9]{1,9})\.([0-9]{1,9})")


def _major_and_minor(release: str) -> tuple[int, int] | None:
    numbers = _MAJOR_AND_MINOR.match(release)
    return (int(numbers[1]), int(numbers[2])) if numbers else None


def require_supported_release(sender: str, release: str) -> None:
    """Raise :class:`ProtocolError` if a release is older than :data:`OLDEST_RELEASE`.

    Arguments:
        sender: how the message begins, such as ``"Node n2"``.
        release: what its hello names. Every release names itself, so a hello without a number is not an old one.
    """
    numbers = _major_and_minor(release)
    oldest_numbers = _major_and_minor(OLDEST_RELEASE)
    if numbers and oldest_numbers and numbers < oldest_numbers:
        raise ProtocolError(
            f"{sender} runs django-keyspace {release:.40}, but the other side works only with {OLDEST_RELEASE} or later. "
            f"Upgrade all sites and nodes to {OLDEST_RELEASE} first."
        )
