"""Detect a running node by its peer port."""

import socket
from contextlib import suppress

from raftd.common.addresses import format_address
from raftd.common.errors import CommandRefused


def check_node_is_stopped(host: str, port: int) -> None:
    """Raise CommandRefused if a process is listening on the node's peer port.

    A running node would write to the restored directory, even if its old directory was renamed.
    """
    with suppress(OSError), socket.create_connection((host, port), timeout=1.0):
        raise CommandRefused(
            f"the node's peer address {format_address(host, port)} is in use: "
            "if the node is running, stop it first. Nothing was changed"
        )
