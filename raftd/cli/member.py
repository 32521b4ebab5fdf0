"""`raftd member list`: the members of a cluster."""

from __future__ import annotations

from typing import Any

from rich.console import Console
from rich.table import Table
from rich.text import Text

from raftd.addresses import format_address
from raftd.cli.output import with_aliases
from raftd.client.connection import printable
from raftd.raft.messages import Configuration, MemberAddress
from raftd.wire.client import Members


def rows(configuration: Configuration) -> list[tuple[int, str, str]]:
    """Return the id, role and peer listener of each member."""
    members = []
    for node, state in configuration.states.items():
        if state == "learner":
            role = "learner"
        elif state == "leaving":
            role = "voter, leaving"
        elif configuration.outgoing and node not in configuration.outgoing:
            role = "voter, joining"
        else:
            role = "voter"
        address = configuration.addresses.get(node)
        listener = (
            printable(format_address(address.host, address.peer)) if address is not None else "–"
        )
        members.append((node, role, listener))
    return members


def show(members: Members, console: Console) -> None:
    table = Table(box=None, pad_edge=False, padding=(0, 1, 0, 0))
    for heading in ("node", "role", "peer listener", ""):
        table.add_column(heading, justify="right" if heading == "node" else "left")
    for node, role, listener in rows(members.configuration):
        table.add_row(str(node), role, Text(listener), "leader" if node == members.leader else "")
    console.print(table)
    if members.configuration.removed:
        console.print(
            "removed ids, which cannot be used again: "
            f"{', '.join(map(str, members.configuration.removed))}",
            highlight=False,
        )
    if not members.is_settled and (members.leader or members.configuration.outgoing):
        console.print("a membership change is in progress", style="red")
    if not members.leader:
        console.print(
            "no leader is known: the list may be outdated. To find unreachable nodes, run `raftd "
            "status`",
            style="red",
        )


def as_fields(members: Members) -> dict[str, Any]:
    """Return the members as JSON fields.

    `as` is kept for compatibility. Unlike `state`, it also shows whether a voter is joining.
    """
    configuration = members.configuration
    fields = {
        "cluster": members.cluster,
        "leader": members.leader,
        "is_settled": members.is_settled,
        "members": [
            {"node": node, "state": configuration.states[node], "as": role, "peer": listener}
            | _address_fields(configuration.addresses.get(node))
            for node, role, listener in rows(configuration)
        ],
        "removed": configuration.removed,
    }
    return with_aliases(fields, {"is_settled": "settled"})


def _address_fields(address: MemberAddress | None) -> dict[str, Any]:
    """Return the host and the client port of a member, as in `GET /v1/cluster`."""
    if address is None:
        return {"host": None, "client": None}
    return {"host": address.host, "client": address.client or None}
