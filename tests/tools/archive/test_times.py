"""Times as people type them."""

from datetime import datetime
from zoneinfo import ZoneInfo

import pytest
from django.utils import dateformat

from django_keyspace.exceptions import InvalidArgument
from django_keyspace.tools.archive.times import format_time, parse_time

BERLIN = ZoneInfo("Europe/Berlin")


def milliseconds(text: str) -> int:
    return round(datetime.fromisoformat(text).timestamp() * 1000)


NOW_MS = milliseconds("2027-01-09 14:15+01:00")
FIRST_MS = milliseconds("2027-01-08 14:10+01:00")


def parse(text: str) -> int:
    return parse_time(text, BERLIN, NOW_MS, FIRST_MS, NOW_MS)


@pytest.mark.parametrize(
    "text",
    [
        *("2027-01-09 14:05", " 2027-1-9  14:05:00 ", "2027-01-09T14:05", "2027/01/09 14:05", "9.1.2027 14:05"),
        *("2027-01-09T13:05:00Z", "2027-01-09 13:05 UTC", "2027-01-09 22:05+09:00", "2027-01-09 08:05 -0500"),
        *("2027-01-09 22:05 Asia/Tokyo", "2027-01-09 14:05:00,000", "2027-01-09 2:05 PM", "2027-01-09 14:05 CET"),
        *(
            "[09/Jan/2027:13:05:00 +0000]",
            "[09/Jan/2027 14:05:00]",
            "Jan. 9, 2027, 2:05 p.m.",
            "9 January 2027 at 14:05",
        ),
        *(
            "Jan 09 14:05:00",
            "Sat Jan  9 13:05:00 UTC 2027",
            "Sat, 09 Jan 2027 13:05:00 GMT",
            "Sat 2027-01-09 14:05:00 CET",
        ),
        *("2027-01-09 15:05 UTC+2", "Sat Jan 09 2027 08:05:00 GMT-0500", "2027-01-09 18:35 UTC+05:30"),
        *("14:05", "today 14:05", "10 minutes ago", "10m ago", "600 s ago", "@1799499900"),
    ],
)
def test_forms_of_one_time(text: str) -> None:
    assert parse(text) == milliseconds("2027-01-09 14:05+01:00")


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("yesterday 23:00", "2027-01-08 23:00+01:00"),
        ("23:00", "2027-01-08 23:00+01:00"),
        ("yesterday 3pm", "2027-01-08 15:00+01:00"),
        ("12:30 am", "2027-01-09 00:30+01:00"),
        ("2027-01-09 14:05:01.2349", "2027-01-09 14:05:01.234+01:00"),
        ("2026-07-01 12:00", "2026-07-01 12:00+02:00"),
        ("2026-10-25 02:30+01:00", "2026-10-25 02:30+01:00"),
        ("an hour ago", "2027-01-09 13:15+01:00"),
        ("now", "2027-01-09 14:15+01:00"),
    ],
)
def test_other_times(text: str, expected: str) -> None:
    assert parse(text) == milliseconds(expected)


@pytest.mark.parametrize("clock", ["00:00", "00:30", "09:00", "12:00", "14:00", "14:05"])
def test_times_as_the_admin_shows_them(clock: str) -> None:
    for month in range(1, 13):
        moment = datetime.fromisoformat(f"2026-{month:02}-09 {clock}").replace(tzinfo=BERLIN)
        assert parse(dateformat.format(moment, "N j, Y, P")) == moment.timestamp() * 1000


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("14:12", "several days"),
        ("2026-10-25 02:30", r'"2026-10-25 02:30:00\+02:00" or "2026-10-25 02:30:00\+01:00"'),
        ("2026-03-29 02:30", "clocks were changed"),
        ("2027-01-09", "no time of day"),
        ("", "no time of day"),
        ("10 months ago", "no time of day"),
        ("01/09/2027 14:05", "'01/09/2027' is not clear as a date"),
        ("2027-02-30 14:05", "Write it as"),
        ("2027-01-09 14:05 EST", "not clear as a date or a time zone"),
        ("2027-01-09 14:05 Etc/GMT+1", "Write it as"),
        ("today 2.05 pm", "Write it as"),
        ("Jan 2 14:05", "no time in the archive"),
        ("2027-01-09 25:05", "not a valid time"),
        ("2027-01-09 14:05 Europe/Atlantis", "not a valid time"),
    ],
)
def test_refusals(text: str, words: str) -> None:
    with pytest.raises(InvalidArgument, match=words):
        parse(text)


def test_without_a_zone_a_time_needs_an_offset() -> None:
    with pytest.raises(InvalidArgument, match="Add an offset"):
        parse_time("2027-01-09 14:05", None, NOW_MS, FIRST_MS, NOW_MS)


@pytest.mark.parametrize("zone", [BERLIN, None])
def test_a_printed_time_can_be_typed_back(zone: ZoneInfo | None) -> None:
    assert parse(format_time(NOW_MS + 7, zone)) == NOW_MS + 7
