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


def start_without_schedules(site: Site) -> None:
    site.configure()
    new_upkeep()._rescue_and_fire()


def test_a_schedule_that_returns_waits_for_its_moment(site: Site, clock: Clock) -> None:
    upkeep_with(site, "@hourly")
    start_without_schedules(site)
    clock(7300)
    returned = upkeep_with(site, "@hourly")
    assert fired(returned) == 0
    clock(3500)
    assert fired(returned) == 1


@pytest.mark.parametrize(("cron", "expected"), [("@hourly", 1), ("59 * * * *", 0)])
def test_a_restart_beside_a_worker_without_schedules_loses_no_moment(
    site: Site, clock: Clock, cron: str, expected: int
) -> None:
    upkeep_with(site, "@hourly")
    clock(3590)
    start_without_schedules(site)
    start_without_schedules(site)
    clock(20)
    assert fired(upkeep_with(site, cron)) == expected


def test_a_worker_with_older_settings_does_not_reset_a_schedule_for_good(site: Site, clock: Clock) -> None:
    running = upkeep_with(site, "@hourly")
    start_without_schedules(site)
    running._definitions_due_s = 0
    assert fired(running) == 0
    clock(7300)
    assert fired(upkeep_with(site, "@hourly")) == 1


def test_a_new_time_zone_has_missed_nothing(site: Site, clock: Clock, settings: Any) -> None:
    settings.TIME_ZONE = "UTC"
    upkeep_with(site, "0 17 * * *")  # at 08:00
    clock(4 * 3600)
    settings.TIME_ZONE = "Asia/Kolkata"  # where it is 17:30
    assert fired(upkeep_with(site, "0 17 * * *")) == 0


def test_a_schedule_stored_without_a_time_zone_keeps_its_missed_moment(site: Site, clock: Clock) -> None:
    from django_keyspace.task_backend.models import StoredSchedule, now_us

    StoredSchedule.objects.create(backend="default", name="tick", cron="0 * * * *", fired_us=now_us())
    clock(7300)
    assert fired(upkeep_with(site, "0 * * * *")) == 1


@pytest.mark.parametrize(
    ("cron", "after", "expected"),
    [
        ("30 3 * * *", "2027-01-10 00:00:00", "2027-01-10 02:30:00"),
        ("*/10 * * * * *", "2027-01-10 00:00:10", "2027-01-10 00:00:20"),
        ("30 2 * * *", "2027-03-28 00:00:00", "2027-03-28 01:00:00"),  # the clocks skip 02:30
        ("30 2 * * *", "2027-10-31 01:10:00", "2027-11-01 01:30:00"),  # the second 02:10 of that night
        ("15 30 2 * * *", "2027-03-28 00:00:00", "2027-03-28 01:00:15"),
        ("15,45 30 2 * * *", "2027-03-28 01:00:15", "2027-03-28 01:00:45"),
        ("15 30 2 * * *", "2027-10-31 00:30:15", "2027-11-01 01:30:15"),
        ("15 * * * * *", "2027-10-31 00:59:15", "2027-10-31 01:00:15"),  # a frequent one goes on in the repeated hour
        (" @Daily", "2027-01-10 00:00:00", "2027-01-10 23:00:00"),
        ("@weekly", "2027-01-10 00:00:00", "2027-01-16 23:00:00"),
        ("0 9 * * Sat-Sun", "2027-01-09 12:00:00", "2027-01-10 08:00:00"),
        ("0 9 * * 5-0", "2027-01-10 12:00:00", "2027-01-15 08:00:00"),
        ("0 9 * * sun-sun", "2027-01-10 12:00:00", "2027-01-17 08:00:00"),
        ("0 9, 17 * * *", "2027-01-10 12:00:00", "2027-01-10 16:00:00"),
    ],
)
def test_moments_follow_the_time_zone(settings: Any, cron: str, after: str, expected: str) -> None:
    from django_keyspace.task_backend.cron import next_moment_s

    settings.TIME_ZONE = "Europe/Berlin"
    after_s, expected_s = (datetime.fromisoformat(f"{text}Z").timestamp() for text in (after, expected))
    assert next_moment_s(cron, after_s) == expected_s
