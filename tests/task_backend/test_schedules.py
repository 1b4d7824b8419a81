"""Cron schedules."""

import contextvars
from collections.abc import Callable
from datetime import datetime
from typing import Any

import pytest

from django_keyspace.task_backend import run_tasks
from tests.task_backend.conftest import Site
from tests.task_backend.stepping import new_upkeep

Clock = Callable[[float], None]


pytest.importorskip("cronsim")


def upkeep_with(site: Site, cron: str) -> Any:
    """Return the upkeep of a worker that has just started."""
    site.configure(schedules={"tick": {"task": "tests.task_backend.shop.note", "cron": cron, "args": ["tick"]}})
    upkeep = new_upkeep()
    upkeep._rescue_and_fire()
    return upkeep


def fired(*upkeeps: Any) -> int:
    for upkeep in upkeeps:
        upkeep._rescue_and_fire()
    return len(run_tasks())


def test_a_moment_fires_once_and_so_do_all_missed_ones(site: Site, clock: Clock) -> None:
    upkeeps = [upkeep_with(site, "*/5 * * * *") for _ in range(3)]
    for seconds, expected in [(299, 0), (1, 1), (299, 0), (1, 1), (86_400, 1), (1, 0)]:
        clock(seconds)
        assert fired(*upkeeps) == expected
    clock(3000)
    assert fired(upkeep_with(site, "*/5 * * * *")) == 1
    assert site.notes() == ["tick"] * 4


def test_the_loser_of_a_race_enqueues_nothing(site: Site, clock: Clock, monkeypatch: Any) -> None:
    loser, winner = (upkeep_with(site, "* * * * *")._schedulers[0] for _ in range(2))
    fire = loser._fire

    def fire_and_be_overtaken() -> float:
        next_s = fire()
        contextvars.Context().run(winner.fire_if_due)
        return next_s

    clock(60)
    with monkeypatch.context() as race:
        race.setattr(loser, "_fire", fire_and_be_overtaken)
        loser.fire_if_due()
    assert loser.fire_if_due() == 60
    assert fired() == 1


def test_a_changed_expression_has_missed_nothing_and_fires_once_beside_the_old(site: Site, clock: Clock) -> None:
    old = upkeep_with(site, "0 * * * *")
    clock(1900)
    new = upkeep_with(site, "*/30 * * * *")
    assert fired(old, new) == 0
    clock(1700)
    assert fired(old, new) == 1
    clock(1800)
    assert fired(old, new) == 1


@pytest.mark.parametrize(
    ("cron", "after", "expected"),
    [
        ("30 3 * * *", "2027-01-10 00:00:00", "2027-01-10 02:30:00"),
        ("*/10 * * * * *", "2027-01-10 00:00:10", "2027-01-10 00:00:20"),
        ("30 2 * * *", "2027-03-28 00:00:00", "2027-03-28 01:00:00"),  # the clocks skip 02:30
        ("30 2 * * *", "2027-10-31 01:10:00", "2027-11-01 01:30:00"),  # the second 02:10 of that night
    ],
)
def test_moments_follow_the_time_zone(settings: Any, cron: str, after: str, expected: str) -> None:
    from django_keyspace.task_backend.cron import next_moment_s

    settings.TIME_ZONE = "Europe/Berlin"
    after_s, expected_s = (datetime.fromisoformat(f"{text}Z").timestamp() for text in (after, expected))
    assert next_moment_s(cron, after_s) == expected_s
