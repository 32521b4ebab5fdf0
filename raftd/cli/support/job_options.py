"""The options that several commands for jobs share."""

import click

from raftd.cli.support.argument_types import ID, PRIORITY, Decorator, combine_options
from raftd.common.terminal.number_options import SECONDS, Number

token_option = click.option(
    "--token", type=ID, required=True, help="Token printed by `raftd reserve` for the job."
)
delay_option = click.option(
    "--delay", type=SECONDS, default=0.0, help="Time in seconds before the job becomes ready."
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


#: The attributes of a new job, named like the arguments of `Client.put`.
new_job_options = combine_options(
    delay_option,
    click.option(
        "--priority",
        type=PRIORITY,
        help="Priority; 0 is the most urgent.  [default: set by the tube, or 65536]",
    ),
    click.option(
        "--ttr",
        type=SECONDS,
        help="Time to run: seconds until a reservation expires.  [default: set by the tube, or 60]",
    ),
    click.option(
        "--ttl", type=SECONDS, help="Time to live: seconds after which a waiting job expires."
    ),
    time_limit_option,
    header_option(),
    click.option(
        "--group",
        default="",
        metavar="NAME",
        help="Group of the job. The groups of a tube are served in turn.",
    ),
    click.option(
        "--parent",
        type=ID,
        metavar="ID",
        callback=lambda context, option, id: id or 0,
        help="Parent job that waits for the job; see `raftd parent`.",
    ),
)
key_option = click.option(
    "--key",
    help="Idempotency key: repeating the put with this key creates no jobs and prints the original "
    "ids. A key lasts for an hour, and for at least five minutes if memory is short.",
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
