"""Provisional answers: the leader answers a safe read at once, and the client checks that it was still the leader. Sans-IO.

The answer comes with a :data:`Claim`. Meanwhile, the client asks followers, its *witnesses*, for their term. If a majority of the
voters was in the leader's term after the read began, no later leader can have been elected before it. So the answer includes
every write that had finished by then. ``docs/internals/consensus.md`` has the argument.
"""

from collections.abc import Iterable, Sequence
from typing import Any, Final

from django_keyspace.operations import BY_KEY, DATA_READS, Call, may_take_long, named_keys

type Claim = tuple[str, int, str, Sequence[str]]
"""The cluster's id, the leader's term, its member id, and the ids of the voters."""
type TermReport = tuple[str, int, str]
"""The cluster's id, a follower's term, and its member id."""

LOOKUPS: Final = frozenset({"get", "get_many"})
"""Reads whose result shows which of their records are live."""
_KEYED_READS: Final = BY_KEY & DATA_READS


def is_confirmed(claim: Claim, reports: Iterable[TermReport | None]) -> bool:
    """Return whether a majority of the voters was in the leader's term, which makes a provisional answer linearizable.

    The numbers refer to the rules in ``docs/internals/consensus.md``. This is rule 60.

    Arguments:
        claim: what the leader sent with the answer: cluster id, term, its own member id, and the ids of the voters.
        reports: the followers' replies to questions that were sent after the read began (rule 61).
    """
    _, _, leader, voters = claim
    supporters: set[str | None] = {leader}
    for report in reports:
        # This adds None unless the report is from a voter in the same cluster and term. The intersection drops None.
        supporters.add(supporter(claim, report))
    return 2 * len(supporters.intersection(voters)) > len(voters)


def supporter(claim: Claim, report: TermReport | None) -> str | None:
    """Return the id of the report's sender if that is a voter in the claimed cluster and term, otherwise None."""
    cluster, term, _, voters = claim
    for voter in voters:
        if report == (cluster, term, voter):
            return voter
    return None


def may_be_provisional(read: Call) -> bool:
    """Return whether a read is short and names its keys, so that the leader can check their deadlines."""
    name = read[0]
    if name == "batch":
        return not may_take_long(read) and all(map(may_be_provisional, read[1]))
    return name in _KEYED_READS or (name == "collection_read" and not may_take_long(read))


def missed_addresses(lookup: Call, result: Any) -> list[tuple[int, bytes]]:
    """Return the database and key of each record that a read of :data:`LOOKUPS` has not found."""
    database = lookup[1]
    if lookup[0] == "get":
        key = lookup[2]
        return [(database, key)] if result is None else []
    if None not in result:
        return []
    keys = lookup[2]
    return [(database, key) for key, record in zip(keys, result, strict=True) if record is None]


def addresses_of(read: Call) -> list[tuple[int, bytes]]:
    """Return the database and key of each record that a read uses. The read must pass :func:`may_be_provisional`."""
    if read[0] == "batch":
        return [address for inner in read[1] for address in addresses_of(inner)]
    return [(read[1], key) for key in named_keys(read) or ()]
