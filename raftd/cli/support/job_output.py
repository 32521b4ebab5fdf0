"""Output of jobs and of the statistics of tubes."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

import click
from msgspec.structs import asdict

from raftd.cli.support.output import print_json, printable_text, with_aliases

if TYPE_CHECKING:
    from raftd.client import Stats

#: JSON field aliases that match the `/v1` HTTP API.
_ALIASES = {
    "age": "age_s",
    "delay": "delay_s",
    "ttr": "ttr_s",
    "left": "left_s",
    "pause_left": "pause_left_s",
    "dead_for": "dead_for_s",
    "buried_for": "buried_for_s",
    "death": "dead_reason",
    "origin": "source_tube",
    "death_attempts": "attempts_at_death",
}


def print_job(fields: dict[str, Any]) -> None:
    """Print a job as JSON. A non-UTF-8 body is base64-encoded, as indicated by `encoding`."""
    try:
        fields["body"] = fields["body"].decode()
    except UnicodeDecodeError:  # msgspec encodes bytes as base64
        fields["encoding"] = "base64"
    print_json(with_aliases(fields, _ALIASES))


def tube_fields(stats: Stats) -> dict[str, Any]:
    """Return the statistics of a tube as JSON fields."""
    return with_aliases(asdict(stats), {"tube": "name", **_ALIASES})


def print_body(body: bytes) -> None:
    """Print the body, replacing control characters only if the output is a terminal."""
    sys.stdout.flush()
    if sys.stdout.isatty():
        click.echo(printable_text(body.decode(errors="backslashreplace").removesuffix("\n")))
    else:
        sys.stdout.buffer.write(body)
        sys.stdout.flush()


def format_numbers(fields: dict[str, Any]) -> dict[str, Any]:
    """Return the fields with thousands separators in counts, and with rounded times."""
    formats = {int: ",", float: "g"}
    return {
        name: value if name in ("id", "token") else format(value, formats.get(type(value), ""))
        for name, value in fields.items()
    }
