"""The arithmetic of majorities. Pure functions."""

import enum
from collections.abc import Collection, Mapping


class Outcome(enum.Enum):
    """The result of an election so far."""

    PENDING = "pending"
    WON = "won"
    LOST = "lost"


def majority(count: int) -> int:
    """Return how many of `count` voters are a majority."""
    return count // 2 + 1


def reached_by_majority(values: Collection[int]) -> int:
    """Return the highest value that a majority has reached.

    Arguments:
        values: what each voter has reached, such as its match index.
    Returns:
        0 if there are no voters.
    """
    if not values:
        return 0
    return sorted(values, reverse=True)[majority(len(values)) - 1]


def outcome(voters: Collection[str], votes: Mapping[str, bool]) -> Outcome:
    """Return the outcome of an election so far.

    Arguments:
        voters: the ids of the voters.
        votes: the responses so far; those of other nodes are ignored.
    """
    granted = sum(1 for voter in voters if votes.get(voter))
    refused = sum(1 for voter in voters if votes.get(voter) is False)
    needed = majority(len(voters))
    if voters and granted >= needed:
        return Outcome.WON
    return Outcome.LOST if len(voters) - refused < needed else Outcome.PENDING
