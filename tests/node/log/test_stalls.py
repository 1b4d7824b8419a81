"""When the standby thread looks at the event loop."""

from types import SimpleNamespace

import pytest

from django_keyspace.node.log.stalls import LATE_TICKS, StallDetector
from django_keyspace.node.settings.runtime_settings import RuntimeSettings

TICK_MS = 40


def checks_until(end_ms: int, *, stalls_at_ms: int, first_check_ms: int = 0) -> dict[int, bool]:
    """Return when the standby thread checks a working loop, and whether it finds the loop busy."""
    now_ms = 0
    detector = StallDetector(SimpleNamespace(monotonic_ms=lambda: now_ms), RuntimeSettings(tick_ms=TICK_MS))
    checks = {}
    next_check_ms = first_check_ms
    for now_ms in range(end_ms):
        if now_ms % TICK_MS == 0 and now_ms <= stalls_at_ms:
            detector.ticked()
        if now_ms == next_check_ms:
            checks[now_ms] = detector.is_busy(work_ms=now_ms)
            next_check_ms += detector.pause_ms()
    return checks


def test_a_loop_that_is_on_time_is_checked_every_other_tick() -> None:
    checks = checks_until(100 * TICK_MS, stalls_at_ms=100 * TICK_MS)
    assert len(checks) == 50
    assert not any(checks.values())


@pytest.mark.parametrize("first_check_ms", [0, 1, TICK_MS - 1])
@pytest.mark.parametrize("last_tick", [4, 5])
def test_a_busy_loop_is_noticed_within_a_tick_of_being_late_and_then_at_each_tick(
    first_check_ms: int, last_tick: int
) -> None:
    checks = checks_until(20 * TICK_MS, stalls_at_ms=last_tick * TICK_MS, first_check_ms=first_check_ms)
    signs_ms = [at_ms for at_ms, is_busy in checks.items() if is_busy]
    assert signs_ms[0] < (last_tick + LATE_TICKS + 1) * TICK_MS
    assert signs_ms == list(range(signs_ms[0], 20 * TICK_MS, TICK_MS))
