"""The staleness that a replica reports (rule 22)."""

from django_keyspace.node.log.staleness import NOTES_MAX, Freshness


class Clock:
    """A clock that moves only when the test advances it."""

    now_ms = 5_000

    def monotonic_ms(self) -> int:
        return self.now_ms

    def wall_ms(self) -> int:
        raise AssertionError("the wall clock has nothing to do with it")


LOG_MS = 1_700_000_000_000


def hear(freshness: Freshness, clock: Clock, commit: int, log_ms: int, *, passed_ms: int) -> None:
    clock.now_ms += passed_ms
    freshness.heard(commit, LOG_MS + log_ms)


def test_rule_22_staleness_is_unknown_before_the_first_heartbeat() -> None:
    assert Freshness(Clock()).age_ms(100) is None


def test_rule_22_staleness_counts_from_when_the_replica_was_last_current() -> None:
    """The last heartbeat does not give the age: a copy that is far behind still receives heartbeats."""
    clock = Clock()
    freshness = Freshness(clock)
    hear(freshness, clock, 10, 0, passed_ms=0)
    assert freshness.age_ms(9) is None
    assert freshness.age_ms(10) == 0
    hear(freshness, clock, 12, 100, passed_ms=100)
    hear(freshness, clock, 15, 200, passed_ms=100)
    assert freshness.age_ms(11) == 200, "it hears its leader, and is behind"
    assert freshness.age_ms(14) == 100
    assert freshness.age_ms(15) == 0


def test_rule_22_delayed_heartbeat_counts_from_when_it_was_sent() -> None:
    clock = Clock()
    freshness = Freshness(clock)
    for number in range(10):
        hear(freshness, clock, 1, 100 * number, passed_ms=100)
    hear(freshness, clock, 1, 1_000, passed_ms=6_000)
    age_ms = freshness.age_ms(1)
    assert age_ms is not None and 4_500 <= age_ms <= 6_000


def test_log_clock_jumps_or_drift_do_not_increase_staleness() -> None:
    clock = Clock()
    freshness = Freshness(clock)
    log_ms = 0
    for number in range(300):
        log_ms += 1_000 if number < 100 else 90
        hear(freshness, clock, 1, log_ms, passed_ms=100)
        assert freshness.age_ms(1) == 0


def test_heartbeat_history_is_bounded() -> None:
    clock = Clock()
    freshness = Freshness(clock)
    for commit in range(10 * NOTES_MAX):
        hear(freshness, clock, commit, 100 * commit, passed_ms=100)
    assert len(freshness._notes) <= NOTES_MAX
    assert freshness.age_ms(10 * NOTES_MAX) == 0


def test_a_copy_that_steadily_lags_by_many_heartbeats_does_not_look_ever_staler() -> None:
    clock = Clock()
    freshness = Freshness(clock)
    for commit in range(10_000):
        hear(freshness, clock, commit, commit, passed_ms=1)
        age_ms = freshness.age_ms(commit - 500)
    assert age_ms is not None and 500 <= age_ms <= 1_000
