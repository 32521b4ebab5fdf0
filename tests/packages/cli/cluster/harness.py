"""The output of `raftd status`."""

import msgspec
from rich.console import Console

from raftd.cli.cluster import status


def render_table(*replies) -> str:
    results = {
        ("127.0.0.1", port): status.DetailedStatus(**msgspec.structs.asdict(reply))
        for port, reply in enumerate(replies)
    }
    console = Console(width=200)
    with console.capture() as capture:
        console.print(status.render(results, 200))
    return capture.get()
