"""Reads the times that people type or paste from a log, and prints times that can be typed back."""

import re
from contextlib import suppress
from datetime import UTC, date, datetime, time, timedelta, tzinfo
from typing import Final
from zoneinfo import ZoneInfo

from django.conf import settings

from django_keyspace._utils.quoting import shown
from django_keyspace.exceptions import InvalidArgument

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_MILLISECOND: Final = timedelta(milliseconds=1)
_UNITS_S: Final = frozendict(
    {
        **dict.fromkeys(("s", "sec", "secs", "second", "seconds"), 1),
        **dict.fromkeys(("m", "min", "mins", "minute", "minutes"), 60),
        **dict.fromkeys(("h", "hr", "hrs", "hour", "hours"), 3600),
        **dict.fromkeys(("d", "day", "days"), 86_400),
    }
)
_AGO: Final = re.compile(r"(\d{1,9}(?:\.\d+)?|an?) ?([a-z]+) ago", re.IGNORECASE)
_UNIX_TIME: Final = re.compile(r"@?(\d{10}(?:\.\d+)?)")
_CLOCK: Final = re.compile(
    r"""(?<![\d+-]) (?P<hour>\d{1,2})
    (?: : (?P<minute>\d\d) (?: : (?P<second>\d\d) (?: [.,] (?P<fraction>\d+) )? )? | (?= \ ? [ap] \.? m \b ) )
    (?: \ ? (?P<half>[ap]) \.? m \b \.? )?
    (?: \ ? (?P<zone> (?:UTC|GMT) [+-]\d\d?(?::?\d\d)? | Z\b | UTC\b | GMT\b | [+-]\d\d(?::?\d\d)? | [a-z]+/[a-z_/-]+ ) )?""",
    re.VERBOSE | re.IGNORECASE | re.ASCII,
)
_LOG_DATE_END: Final = re.compile(r"(?<=/\d{4}):")
"""The colon between the date and the time in a web server's log."""
_DJANGO_WORDS: Final = frozendict({"noon": "12:00", "midnight": "00:00", "Sept.": "Sep"})
"""What the admin and Django's templates print, and how it is usually written."""
_DATE_FORMATS: Final = (
    *("%Y-%m-%d", "%Y/%m/%d", "%d.%m.%Y", "%d/%b/%Y"),
    *("%d %b %Y", "%d %B %Y", "%b %d %Y", "%B %d %Y"),
    *("%a %Y-%m-%d", "%a %d %b %Y", "%a %b %d %Y"),
)
_LEAP_YEAR: Final = 2000
_DAYS_AGO: Final = frozendict(today=0, yesterday=1)
_EXAMPLES: Final = 'Write it as "2027-01-09 14:05:30", "2027-01-09 14:05+01:00" or "10 minutes ago".'


def site_time_zone() -> str:
    """Return the site's ``TIME_ZONE``; empty if the command runs without a site, where that is only Django's default."""
    has_site = settings.SETTINGS_MODULE or settings.is_overridden("TIME_ZONE")  # type: ignore[misc]  # not in the stubs
    if not has_site:
        return ""
    return settings.TIME_ZONE or ""


def zone_named(name: str) -> tzinfo | None:
    """Return a time zone, or None if this host does not know it."""
    try:
        return ZoneInfo(name)
    except LookupError, ValueError, OSError:
        return None


def format_time(time_ms: int, zone: tzinfo | None) -> str:
    """Return a time with its offset and its milliseconds, so that ``--until`` finds exactly that point again."""
    moment = _EPOCH + time_ms * _MILLISECOND
    return moment.astimezone(zone or UTC).isoformat(" ", "milliseconds")


def parse_time(text: str, zone: tzinfo | None, now_ms: int, first_ms: int, last_ms: int) -> int:
    """Return the milliseconds since the epoch that a text stands for.

    Arguments:
        zone: that of a time without an offset; None if it is unknown.
        first_ms, last_ms: the range of the archive. A time without a day or a year must occur in it just once.
    Raises:
        InvalidArgument: the text is no time, or is ambiguous.
    """
    text = " ".join(text.strip().strip("[]").split())
    if text.lower() == "now":
        return now_ms
    if (ago := _AGO.fullmatch(text)) and ago[2].lower() in _UNITS_S:
        amount = 1.0 if ago[1].isalpha() else float(ago[1])
        return now_ms - round(amount * _UNITS_S[ago[2].lower()] * 1000)
    if unix_time := _UNIX_TIME.fullmatch(text):
        return int(float(unix_time[1]) * 1000)
    day_text, clock = _split(text)
    zone = clock.tzinfo or zone
    if zone is None:
        raise InvalidArgument(f"The time zone of {shown(text, 80)} is unknown. Add an offset, such as +01:00, or UTC.")
    # An abbreviation such as CST has several meanings, so only the one that the site's zone uses now is accepted.
    abbreviation = (_EPOCH + now_ms * _MILLISECOND).astimezone(zone).strftime("%Z").lower()
    day_text = " ".join(word for word in day_text.split() if word != abbreviation)
    today, first_day, last_day = (_day_of(time_ms, zone) for time_ms in (now_ms, first_ms, last_ms))
    if day := _parse_day(day_text, today):
        return _unique_time_ms(text, datetime.combine(day, clock, zone))
    if day_text and not _parse_day(f"{day_text} {_LEAP_YEAR}", today):
        raise InvalidArgument(f"{shown(day_text, 80)} is not clear as a date or a time zone. {_EXAMPLES}")
    days = [first_day + timedelta(days=offset) for offset in range((last_day - first_day).days + 1)]
    if day_text:
        days = [day for day in days if _parse_day(f"{day_text} {day.year}", today) == day]
    moments = [datetime.combine(day, clock, zone) for day in days]
    moments = [moment for moment in moments if first_ms <= _milliseconds(moment) <= last_ms]
    if len(moments) > 1:
        raise InvalidArgument(f"{shown(text, 80)} is ambiguous: the archive has it on several days. Add the date.")
    if not moments:
        raise InvalidArgument(f"{shown(text, 80)} names no time in the archive. {_EXAMPLES}")
    return _unique_time_ms(text, moments[0])


def _split(text: str) -> tuple[str, time]:
    """Return the words around the time of day, and that time with its zone."""
    spaced_text = _LOG_DATE_END.sub(" ", text)
    for word, usual_form in _DJANGO_WORDS.items():
        spaced_text = re.sub(rf"\b{re.escape(word)}", usual_form, spaced_text)
    match = _CLOCK.search(spaced_text)
    if match is None:
        raise InvalidArgument(f"{shown(text, 80)} has no time of day. {_EXAMPLES}")
    hour = int(match["hour"])
    if match["half"] and hour <= 12:
        hour = hour % 12 + (12 if match["half"].lower() == "p" else 0)
    microsecond = int((match["fraction"] or "").ljust(6, "0")[:6])
    try:
        clock = time(
            hour, int(match["minute"] or 0), int(match["second"] or 0), microsecond, _parse_zone(match["zone"])
        )
    except (ValueError, LookupError, OSError) as error:
        raise InvalidArgument(f"{shown(text, 80)} is not a valid time. {_EXAMPLES}") from error
    before = re.sub(r"(?<=\d)[Tt_]$", "", spaced_text[: match.start()])
    words = re.sub(r",|(?<=[a-z])\.|\bat\b", " ", f"{before} {spaced_text[match.end() :]}".lower())
    return " ".join(words.split()), clock


def _parse_zone(name: str | None) -> tzinfo | None:
    if name is None:
        return None
    if name.upper() in ("Z", "UTC", "GMT"):
        return UTC
    if "/" in name:
        return ZoneInfo(name)
    offset = name.upper().removeprefix("UTC").removeprefix("GMT")
    sign, digits = offset[0], offset[1:].replace(":", "")
    padding = "0" * (len(digits) % 2)  # as in UTC+1
    return time.fromisoformat(f"00:00{sign}{padding}{digits}").tzinfo


def _parse_day(text: str, today: date) -> date | None:
    """Return the day that a text names in full. A form such as 01/09/2027 has two readings, and is not accepted."""
    if text in _DAYS_AGO:
        return today - timedelta(days=_DAYS_AGO[text])
    for date_format in _DATE_FORMATS:
        with suppress(ValueError):
            return date.strptime(text, date_format)
    return None


def _day_of(time_ms: int, zone: tzinfo) -> date:
    return (_EPOCH + time_ms * _MILLISECOND).astimezone(zone).date()


def _milliseconds(moment: datetime) -> int:
    return (moment - _EPOCH) // _MILLISECOND


def _unique_time_ms(text: str, moment: datetime) -> int:
    """Return the time of a moment, unless the clocks were changed then, so that it came twice or never."""
    readings = [moment.replace(fold=fold) for fold in (0, 1)]
    if readings[0].utcoffset() != readings[1].utcoffset():
        choices = " or ".join(f'"{reading.isoformat(" ")}"' for reading in readings)
        raise InvalidArgument(f"{shown(text, 80)} is ambiguous, because the clocks were changed then. Write {choices}.")
    return _milliseconds(moment)
