"""Parsing and formatting of times on the command line."""

import re
from datetime import UTC, datetime, timedelta, tzinfo

import click

UNITS_S = {"s": 1, "m": 60, "h": 3_600, "d": 86_400, "w": 7 * 86_400}
_TIME = re.compile(
    r"(\d{4})-(\d\d?)- ?(\d\d?)(?:T|\s+)(\d\d?):(\d\d?)(?::(\d\d?)([.,]\d+)?)?"
    r" ?(Z|UTC|[+-]\d\d(?::?\d\d){0,2})?",
    re.ASCII | re.IGNORECASE,
)


def parse_time(value: str, zone: str | None = None) -> datetime:
    """Parse a timestamp in ISO 8601 or in raftd's output format. Raises BadParameter.

    A time without an offset is in the time zone `zone`, or else local time. If it does not exist
    because clocks go forward, return the first time after the change, as schedules do. If it occurs
    twice because clocks go back, return the first occurrence.
    """
    time_zone = _find_zone(zone) if zone is not None else None
    match = _TIME.fullmatch(value.strip())
    if match is None:
        raise click.BadParameter(
            f"invalid time {value!r}: expected a date and time, such as 2027-01-01T09:00 or "
            "2027-01-01T09:00:30+01:00"
        )
    *numbers, fraction, offset = match.groups("")
    time = "{}-{:0>2}-{:0>2}T{:0>2}:{:0>2}:{:0>2}".format(*numbers) + fraction
    try:
        found = datetime.fromisoformat(f"{time}{'Z' if offset.upper() == 'UTC' else offset}")
        return found if found.tzinfo is not None else _localize(found, time_zone)
    except (ValueError, OverflowError, OSError) as error:
        raise click.BadParameter(f"invalid time {value!r}: {error}") from None


def _find_zone(name: str) -> tzinfo:
    from zoneinfo import ZoneInfo

    try:
        return ZoneInfo(name)
    except KeyError, ValueError, OSError:
        raise click.BadParameter(
            f"unknown time zone {name!r}: expected a name such as Europe/Berlin"
        ) from None


def _localize(time: datetime, zone: tzinfo | None) -> datetime:
    """Add a UTC offset to a naive time, skipping forward over a daylight saving gap."""
    while True:
        # A conversion to UTC and back changes a time that does not exist.
        local = time.replace(tzinfo=zone).astimezone(UTC).astimezone(zone)
        if local.replace(tzinfo=None) == time:
            return local
        time = time.replace(second=0, microsecond=0) + timedelta(minutes=1)


def format_log_time(time_ms: int) -> str:
    """Format log time as a date and time in UTC."""
    return datetime.fromtimestamp(time_ms / 1000, UTC).strftime("%Y-%m-%d %H:%M:%S.%f")[:-3]


def format_time(time: datetime | None) -> str:
    """Format a time as local time, or with its own offset if local time exceeds the year 9999."""
    if time is None:
        return ""
    try:
        return time.astimezone().isoformat(" ", "seconds")
    except ValueError, OverflowError:
        return time.isoformat(" ", "seconds")


def format_span(ms: int) -> str:
    """Format a duration in the largest unit that fits, from seconds to days."""
    unit = next((unit for unit in "dhm" if ms >= UNITS_S[unit] * 1_000), "s")
    return f"{ms // (UNITS_S[unit] * 1_000)} {unit}"
