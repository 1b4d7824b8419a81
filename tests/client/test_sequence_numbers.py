"""How a client numbers its writes within a session."""

from django_keyspace.client.deduplication import Request, Sessions


def test_a_write_names_the_oldest_one_that_may_still_be_retried() -> None:
    """The node forgets the results of all earlier writes, and refuses their retries."""
    mine = Sessions()
    mine.record_log_clock(1_000)
    first, second, third = (Request(mine, "delete", (0, b"k")) for _ in range(3))

    def numbers_of(request: Request) -> tuple[int, int]:
        _, (_, sequence, lowest, *_) = request.parts()
        return sequence, lowest

    assert numbers_of(first) == (1, 1)
    assert numbers_of(second) == (2, 1)
    first.end()
    assert numbers_of(third) == (3, 2)
