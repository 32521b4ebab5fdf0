"""Options and service construction for `twistd raftd`."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, NoReturn

from twisted.logger import Logger
from twisted.python import usage

from raftd.addresses import parse_address
from raftd.client.url import without_secrets
from raftd.config import (
    DEFAULT,
    DEFAULT_NODE,
    Config,
    check,
    check_exposure,
    choose_node,
    find_changes,
    load,
    resolve_paths,
)
from raftd.errors import ConfigError


def _fail(reason: str) -> NoReturn:
    """Print a one-line error message and exit with status 1.

    A UsageError would also print all options.
    """
    from raftd.server.jsonlog import escape

    # twistd may have redirected sys.stderr to its log
    print(f"raftd: {escape(reason)}", file=sys.__stderr__, flush=True)
    raise SystemExit(1)


class Options(usage.Options):
    """Options of `twistd raftd`."""

    longdesc = (
        "Start a raftd node. raftd is a replicated job queue that is compatible with beanstalkd. "
        "Without --config, the node forms a single-node cluster and listens on 127.0.0.1:11300. "
        "With --config, the file defines the listeners."
    )
    optParameters = [  # noqa: RUF012 - Twisted's interface
        ["config", "c", None, "Cluster configuration file (YAML)."],
        ["node", "n", None, "Id of the node to start."],
        [
            "data",
            "d",
            None,
            "Parent of the nodes' data directories; overrides `data` in the configuration.",
        ],
        [
            "join",
            "j",
            None,
            "Join a cluster through the member at this client address (HOST:PORT).",
        ],
        [
            "host",
            None,
            None,
            "Address at which other nodes reach this node; requires --join.  [default: 127.0.0.1]",
        ],
        ["line", None, None, "Line protocol port; requires --join.  [default: 11300]"],
        ["client", None, None, "Client port; requires --join.  [default: 11301]"],
        ["peer", None, None, "Peer port; requires --join.  [default: 11302]"],
        ["http", None, None, "HTTP port; requires --join.  [default: 11303]"],
        [
            "log-format",
            None,
            "text",
            "Log format: text, or json for one object per line.",
        ],
    ]

    optFlags = [  # noqa: RUF012
        ["insecure", None, "Allow remote connections without TLS; requires --join."]
    ]

    def __init__(self) -> None:
        super().__init__()
        self.config: Config
        self.node = 0
        #: Voters of the cluster that this node joins, or None to use the nodes in the
        #: configuration.
        self.voters: tuple[int, ...] | None = None
        self.note = ""
        #: Function that compares the configuration file with the running configuration, or None if
        #: there is no file.
        self.find_changes: Callable[[], list[str]] | None = None

    def postOptions(self) -> None:
        try:
            self._configure_log()
            self._load_configuration()
        except ConfigError as error:
            _fail(str(error))

    def _configure_log(self) -> None:
        if self["log-format"] not in ("text", "json"):
            raise ConfigError(f"invalid log format {self['log-format']!r}: must be text or json")
        twistd = getattr(self, "parent", None)
        if twistd is None:
            return
        is_json = self["log-format"] == "json"
        if is_json and (twistd.get("syslog") or twistd.get("logger")):
            raise ConfigError(
                "--log-format json cannot be combined with twistd's --syslog or --logger"
            )
        if twistd.get("logger"):
            return
        from raftd.server.jsonlog import choose

        twistd["logger"] = choose(twistd, is_json)

    def _load_configuration(self) -> None:
        options = {name: self[name] for name in _NODE_OPTIONS if self[name] is not None}
        if self["insecure"]:
            options["insecure"] = "true"
        if options and (self["join"] is None or self["config"] is not None):
            raise ConfigError(
                f"--{next(iter(options))} requires --join, and cannot be combined with --config: "
                "set it in the configuration file instead"
            )
        if self["join"] is None or self["config"] is not None:
            self.config = load(self["config"], self["data"])
            self.node = choose_node(self.config, self["node"])
            if self["config"] is not None:
                # twistd's --rundir changes the directory later
                path, has_data = os.path.abspath(self["config"]), self["data"] is not None
                self.find_changes = partial(find_changes, self.config, self.node, path, has_data)
        else:
            self.config, self.node = _configure_node(self["node"], options, self["data"])
        check_exposure(self.config, self.node)
        if self["join"] is not None:
            from raftd.server.join import join  # slow, and rarely needed

            self.config, self.voters, self.note = join(
                _parse_host_port(self["join"]), self.config, self.node, self["config"] is not None
            )


_LISTENERS = ("line", "client", "peer", "http")
_NODE_OPTIONS = ("host", *_LISTENERS)
#: Example configuration in an error message: the default node with different ports.
_EXAMPLE_WITH_OTHER_PORTS = (
    "{cluster: raftd, data: raftd-data, nodes: {1: {host: 127.0.0.1, line: 11310, client: 11311, "
    "peer: 11312, http: 11313}}}"
)


def _configure_node(
    node: str | None, options: dict[str, str], data: str | None
) -> tuple[Config, int]:
    """Return a configuration with only this node, and its id. Raises ConfigError."""
    if node is None or not node.isascii() or not node.isdigit() or not int(node):
        raise ConfigError(
            "--join requires --node ID, a positive number that the cluster has never used"
        )
    for name, value in options.items():
        if name not in ("host", "insecure") and not (value.isascii() and value.isdigit()):
            raise ConfigError(f"--{name} {value}: must be a port number")
    ports = {
        name: value if name == "host" else int(value)
        for name, value in options.items()
        if name != "insecure"
    }
    raw = {
        **DEFAULT,
        "nodes": {int(node): {**DEFAULT_NODE, **ports}},
        "insecure": "insecure" in options,
    }
    return resolve_paths(check(raw), os.getcwd(), data), int(node)


def _parse_host_port(value: str) -> tuple[str, int]:
    with suppress(ValueError):
        host, port = parse_address(value)
        if port is not None:
            return host, port
    raise ConfigError(
        f"--join {without_secrets(value)}: must be HOST:PORT of a member's client listener, with "
        "brackets around an IPv6 address"
    )


def find_port_remedy(options: Options, port: int | str) -> str:
    """Return instructions for changing a port, or "" if the node does not use the port."""
    address = options.config.address(options.node)
    listener = next((name for name in _LISTENERS if getattr(address, name) == port), None)
    if listener is None:
        return ""
    if options["config"] is not None:
        return f". To use another port, change nodes.{options.node}.{listener} in the configuration"
    if options["join"] is not None:
        return f". To use another port, specify --{listener}"
    return (
        ". To use other ports, start the node with --config FILE and this line in FILE: "
        f"{_EXAMPLE_WITH_OTHER_PORTS}"
    )


class CannotStart(Exception):
    """The daemon cannot start.

    The parent process prints the first hundred characters of the reason. The log contains the
    complete reason.
    """


def makeService(options: Options) -> Any:
    """Create the Twisted service for a node.

    Most modules are imported here, so that `twistd --help` is fast.
    """
    from raftd.server.reactor import install

    install()  # before another module imports the default reactor
    from twisted.internet.error import CannotListenError

    from raftd.service import build

    parent = getattr(options, "parent", None) or {}
    in_foreground = bool(parent.get("nodaemon"))

    def cannot_start(reason: str) -> None:
        problem = sys.exception()
        if isinstance(problem, CannotListenError):
            reason += find_port_remedy(options, problem.port)
        if not in_foreground:
            Logger("raftd").critical("{reason}", reason=reason)
            raise CannotStart(reason)
        pidfile = parent.get("pidfile")
        if pidfile and os.path.exists(pidfile):
            os.unlink(pidfile)  # twistd does not remove it after SystemExit
        _fail(reason)

    if options.note:
        Logger("raftd").info("--join: {note}", note=options.note)
    return build(options.config, options.node, cannot_start, options.voters, options.find_changes)
