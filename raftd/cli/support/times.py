"""Parsing and formatting of times on the command line."""

from __future__ import annotations

import re
from datetime import datetime, timedelta

import click

UNITS_S = {"s": 1, "m": 60, "h": 3_600, "d": 86_400, "w": 7 * 86_400}
_TIME = re.compile(
    r"(\d{4})-(\d\d?)- ?(\d\d?)(?:T|\s+)(\d\d?):(\d\d?)(?::(\d\d?)([.,]\d+)?)?"
    r" ?(Z|UTC|[+-]\d\d(?::?\d\d){0,2})?",
    re.ASCII | re.IGNORECASE,
)


def parse_time(value: str) -> datetime:
    """Parse a timestamp in ISO 8601 or in raftd's output format. Raises BadParameter.

    A time without an offset is local time. If it does not exist because clocks go forward, return
    the first time after the change, as schedules do. If it occurs twice because clocks go back,
    return the first occurrence.
    """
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
        return found if found.tzinfo is not None else _localize(found)
    except (ValueError, OverflowError, OSError) as error:
        raise click.BadParameter(f"invalid time {value!r}: {error}") from None


def _localize(time: datetime) -> datetime:
    """Add the local UTC offset to a naive time, skipping forward over a daylight saving gap."""
    while True:
        local = time.astimezone()
        if local.replace(tzinfo=None) == time:
            return local
        time = time.replace(second=0, microsecond=0) + timedelta(minutes=1)


def format_time(time: datetime | None) -> str:
    """Format a time as local time, or with its own offset if local time exceeds the year 9999."""
    if time is None:
        return ""
    try:
        return time.astimezone().isoformat(" ", "seconds")
    except (ValueError, OverflowError):
        return time.isoformat(" ", "seconds")
