"""What clients and nodes must agree on about read leases. ``docs/internals/read-leases.md`` has the numbered rules.

A node *marks* popular cached records, and a client keeps *copies* of marked ones. The client may read those from memory
while it has a *lease*. A write *revokes* the marks of the keys that it changes, and waits until all earlier leases have ended.

A client asks with a :data:`Question`, which travels with a read or a write. The reply may then have a :data:`Grant`.
"""

from collections.abc import Sequence
from typing import Final

LEASE_MS: Final = 20
"""How long a lease lasts by the client's clocks. No option changes it, because the next leader has to know it."""
WAIT_MS: Final = 24
"""How long a write waits after the last grant. The extra fifth allows for clocks that run at different speeds."""
MARKS_MAX: Final = 10_000
"""The most records that a node marks."""

type Uses = tuple[int, Sequence[bytes], Sequence[int]] | tuple[int, Sequence[bytes], Sequence[int], int]
"""The reads that a client has answered from memory: the number of hits, the keys, and how often each was read.

The number of reads of invalidated values follows, unless it is 0.
"""

type Question = tuple[str, int, int, int, bool, Uses | None]
"""The extra's name, the database, the client's epoch and position, whether it wants its lease renewed, and its uses.

An *epoch* is the random name of a list of revoked keys, and the *position* is how many of those the client has seen.
"""

type Grant = tuple[int, int, Sequence[bytes] | None, int, Sequence[int]]
"""The node's epoch and position, the keys revoked since the client's position, the log time, and the marked records.

None in place of the keys revokes all copies. A marked record is given as its index among the keys of the read.
"""
