"""Times in options: local time with both changes of the clocks, and times that raftd prints."""

import time
from datetime import UTC, datetime

import click
import pytest
from click.testing import CliRunner

from raftd.cli.main import main
from raftd.cli.support.cluster_options import ClusterClient
from raftd.cli.support.times import format_log_time, format_time, parse_time
from raftd.common import exit_signals


@pytest.fixture(autouse=True)
def berlin(monkeypatch):
    monkeypatch.setenv("TZ", "Europe/Berlin")
    time.tzset()
    yield
    monkeypatch.undo()
    time.tzset()


def parse(text: str) -> str:
    return parse_time(text).isoformat()


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("2027-01-01T09:00", "2027-01-01T09:00:00+01:00"),
        ("2027-07-01 09:00:30", "2027-07-01T09:00:30+02:00"),
        ("2027-07-01 09:00Z", "2027-07-01T09:00:00+00:00"),
        ("2027-07-01T09:00:30+0545", "2027-07-01T09:00:30+05:45"),
        ("2027-07-01 09:00:30.250 UTC", "2027-07-01T09:00:30.250000+00:00"),
        # accepted by released versions
        ("2027-1-5 9:00", "2027-01-05T09:00:00+01:00"),
        ("2027-01- 5  9:5:7", "2027-01-05T09:05:07+01:00"),
        ("2027-01-05T09:00+02:00:00", "2027-01-05T09:00:00+02:00"),
        # skipped: right after the change
        ("2026-03-29 02:00", "2026-03-29T03:00:00+02:00"),
        ("2026-03-29 02:30:15.5", "2026-03-29T03:00:00+02:00"),
        ("2026-03-29 01:59", "2026-03-29T01:59:00+01:00"),
        # repeated: the first time
        ("2026-10-25 02:30", "2026-10-25T02:30:00+02:00"),
    ],
)
def test_valid_time_is_parsed(text, expected):
    assert parse(text) == expected


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("2027-01-01 09:00", "2027-01-01T09:00:00-05:00"),
        ("2027-01-01 09:00Z", "2027-01-01T09:00:00+00:00"),
        ("2027-03-14 02:30", "2027-03-14T03:00:00-04:00"),  # skipped
        ("2027-11-07 01:30", "2027-11-07T01:30:00-04:00"),  # repeated
    ],
)
def test_time_without_an_offset_is_in_the_given_zone(text, expected):
    assert parse_time(text, "America/New_York").isoformat() == expected


@pytest.mark.parametrize("zone", ["Mars/Olympus", "", "Europe", "/UTC", "x" * 300])
def test_unknown_zone_is_rejected_with_its_name(zone):
    with pytest.raises(click.BadParameter, match=f"unknown time zone '{zone}'"):
        parse_time("2027-01-01 09:00", zone)


def test_times_that_raftd_prints_are_accepted():
    moment = datetime(2026, 10, 25, 1, 30, 15, 123_000, UTC)  # 02:30 for the second time
    for printed in (moment.isoformat(), moment.isoformat().replace("+00:00", "Z")):
        assert parse(printed) == moment.isoformat()
    assert parse(format_time(moment)) == "2026-10-25T02:30:15+01:00"
    assert parse(f"{format_log_time(1_000)}Z") == "1970-01-01T00:00:01+00:00"


@pytest.mark.parametrize(
    "text",
    ["", "tomorrow", "2027-02-30 09:00", "2027-01-01", "2027-01-01 25:00", "0001-01-01 00:00"],
)
def test_invalid_time_is_rejected_with_its_value(text):
    with pytest.raises(click.BadParameter, match=f"invalid time '{text}'"):
        parse(text)


def test_time_after_the_year_9999_is_handled(monkeypatch):
    monkeypatch.setenv("TZ", "America/New_York")
    time.tzset()
    monkeypatch.setattr(exit_signals, "exit_on_signals", lambda: None)
    monkeypatch.setattr(ClusterClient, "connect", lambda *_: pytest.fail("the time was accepted"))
    done = CliRunner().invoke(main, ["put", "t", "x", "--run-at", "9999-12-31 23:59"])
    assert (done.exit_code, type(done.exception)) == (2, SystemExit)
    assert "invalid time '9999-12-31 23:59'" in done.output
    monkeypatch.setenv("TZ", "Europe/Berlin")
    time.tzset()
    assert format_time(datetime(9999, 12, 31, 23, 30, tzinfo=UTC)) == "9999-12-31 23:30:00+00:00"
