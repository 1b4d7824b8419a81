"""How a client numbers its writes within a session."""

from __future__ import annotations

from django_keyspace.client import deduplication
from django_keyspace.client.deduplication import Request, Sessions
from django_keyspace.operations import SESSION_WINDOW


def test_sequences_and_the_lowest_outstanding_one() -> None:
    mine = Sessions()
    assert mine.take() is None  # no node was contacted yet
    mine.met(1_700_000_000_000)
    places = [mine.take() for _ in range(4)]
    session = places[0][0]
    assert [place[1:] for place in places] == [(1, 1), (2, 1), (3, 1), (4, 1)]
    assert session.id[:8] >= (1_700_000_000_000).to_bytes(8, "big") and len(session.id) == 24
    mine.give_back(session, 1)
    mine.give_back(session, 3)
    assert mine.take() == (session, 5, 2)
    for sequence in (2, 4, 5):
        mine.give_back(session, sequence)
    assert mine.take() == (session, 6, 6)


def test_slow_write_does_not_block_the_others() -> None:
    mine = Sessions()
    mine.met(1_000)
    slow = mine.take()
    for _ in range(SESSION_WINDOW - 1):
        session, sequence, lowest = mine.take()
        assert session is slow[0] and sequence - lowest < SESSION_WINDOW
        mine.give_back(session, sequence)
    session, sequence, lowest = mine.take()
    assert session is not slow[0] and (sequence, lowest) == (1, 1)


def test_idle_session_is_not_reused() -> None:
    mine = Sessions()
    mine.met(1_000)
    session, sequence, _ = mine.take()
    session.used_s -= deduplication.IDLE_S_MAX + 1
    assert mine.take()[0] is session  # a write is outstanding, so the session must be kept
    mine.give_back(session, sequence)
    mine.give_back(session, 2)
    session.used_s -= deduplication.IDLE_S_MAX + 1
    assert mine.take()[0] is not session


def test_reads_and_nodes_without_sessions_get_plain_requests() -> None:
    mine = Sessions()
    mine.met(1_000)
    assert Request(mine, "get", (0, b"k")).parts() == ("get", (0, b"k"))
    mine.met(None)
    request = Request(mine, "delete", (0, b"k"))
    assert request.parts() == ("delete", (0, b"k"))
    assert not request.has_session


def test_request_keeps_its_sequence_until_it_ends() -> None:
    mine = Sessions()
    mine.met(1_000)
    request = Request(mine, "delete", (0, b"k"))
    first = request.parts()
    request.again = True
    name, arguments = request.parts()
    assert (name, arguments) == ("once", (*first[1][:3], True, ("delete", 0, b"k"), None))
    assert mine._current.out
    request.end()
    assert not mine._current.out


def test_a_write_names_the_oldest_one_that_may_still_be_retried() -> None:
    """The node forgets the results of all earlier writes, and refuses their retries."""
    mine = Sessions()
    mine.met(1_000)
    first, second, third = (Request(mine, "delete", (0, b"k")) for _ in range(3))

    def numbers_of(request: Request) -> tuple[int, int]:
        _, (_, sequence, lowest, *_) = request.parts()
        return sequence, lowest

    assert numbers_of(first) == (1, 1)
    assert numbers_of(second) == (2, 1)
    first.end()
    assert numbers_of(third) == (3, 2)
