"""The options that `raftd serve` and `twistd raftd` share. This module is fast to import."""

from typing import NamedTuple

DESCRIPTION = (
    "Start a raftd node. Without --config, the node forms a single-node cluster and listens on "
    "127.0.0.1:11300. With --config, the file defines the listeners."
)


class Option(NamedTuple):
    """A command line option. `metavar` is None for a flag."""

    name: str
    metavar: str | None
    help: str
    letter: str | None = None


OPTIONS = (
    Option(
        "config",
        "FILE",
        "Cluster configuration file (YAML).  [default: $RAFTD_CONFIG, except with --join]",
        "c",
    ),
    Option(
        "node",
        "ID",
        "Id of the node to start, or `auto` to obtain it from a cluster with `auto_membership`.  "
        "[default: the node whose host is this machine]",
        "n",
    ),
    Option(
        "data",
        "DIRECTORY",
        "Parent of the nodes' data directories; overrides `data` in the configuration.",
        "d",
    ),
    Option("join", "HOST:PORT", "Client address of a member of the cluster to join.", "j"),
    Option(
        "host",
        "HOST",
        "Address at which other nodes reach this node; requires --join.  [default: 127.0.0.1]",
    ),
    Option("line", "PORT", "Line protocol port; requires --join.  [default: 11300]"),
    Option("client", "PORT", "Client port; requires --join.  [default: 11301]"),
    Option("peer", "PORT", "Peer port; requires --join.  [default: 11302]"),
    Option("http", "PORT", "HTTP port; requires --join.  [default: 11303]"),
    Option("insecure", None, "Allow remote connections without TLS; requires --config or --join."),
    Option(
        "log-format",
        "FORMAT",
        "Log format: text, or json for one object per line.  [default: text]",
    ),
    Option("check", None, "Validate the configuration and the certificates, and exit."),
)
