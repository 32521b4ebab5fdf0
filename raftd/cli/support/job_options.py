"""The options that several commands for jobs share."""

from __future__ import annotations

import click

from raftd.cli.support.values import ID, PRIORITY, Decorator, Number

token_option = click.option(
    "--token", type=ID, required=True, help="Token printed by `raftd reserve` for the job."
)
priority_option = click.option(
    "--priority", type=PRIORITY, help="New priority; 0 is the most urgent."
)
error_option = click.option("--error", default="", help="Error message to store with the job.")
time_limit_option = click.option(
    "--time-limit",
    type=Number(0.001, 10**9),
    metavar="SECONDS",
    help="Time in seconds after which a running attempt fails, even if it is touched.  "
    "[default: set by the tube, or no limit]",
)


def header_option(help: str = "Header of the job.") -> Decorator:
    """Return a decorator that adds --header, and passes the dictionary `headers`."""
    return click.option(
        "--header",
        "headers",
        metavar="NAME=VALUE",
        multiple=True,
        callback=lambda context, option, values: _parse_headers(values),
        help=f"{help} Can be repeated.",
    )


def _parse_headers(values: tuple[str, ...]) -> dict[str, str]:
    headers: dict[str, str] = {}
    for header in values:
        name, equals, value = header.partition("=")
        if not name or not equals:
            raise click.BadParameter(f"invalid header {header!r}: expected NAME=VALUE")
        if name in headers:
            raise click.BadParameter(f"header {name!r} is specified twice")
        headers[name] = value
    return headers
