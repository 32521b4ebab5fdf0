"""Options and service construction for `twistd raftd` and `raftd serve`."""

import os
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from glob import glob
from typing import Any, NoReturn

from twisted.logger import Logger, globalLogBeginner
from twisted.python import usage

from raftd.common.addresses import format_address, parse_address
from raftd.common.errors import ConfigError, describe_linux_requirement
from raftd.common.reporting import format_command
from raftd.protocol.connection.url_parameters import without_secrets
from raftd.server.config import (
    DEFAULT,
    DEFAULT_NODE,
    LISTENERS,
    Config,
    check,
    check_exposure,
    choose_node,
    find_changes,
    load,
    resolve_paths,
)
from raftd.server.daemon.options import DESCRIPTION, OPTIONS


def _fail(reason: str) -> NoReturn:
    """Print a one-line error message and exit with status 1.

    UsageError is not used, because twistd would also print the full usage text.
    """
    from raftd.common.system.systemd import is_journal
    from raftd.server.listeners.runtime.log_format import escape

    # twistd may have redirected sys.stderr to its log
    stream = sys.__stderr__
    priority = "<3>" if stream is not None and is_journal(stream) else ""
    print(f"{priority}raftd: {escape(reason)}", file=stream, flush=True)
    raise SystemExit(1)


class Options(usage.Options):
    """Options of `twistd raftd`."""

    longdesc = DESCRIPTION
    optParameters = tuple(
        (name, letter, None, help) for name, metavar, help, letter in OPTIONS if metavar
    )
    optFlags = tuple((name, letter, help) for name, metavar, help, letter in OPTIONS if not metavar)

    def __init__(self) -> None:
        super().__init__()
        self.config: Config
        self.node = 0
        #: Voters of the cluster that this node joins, or None to use the nodes in the
        #: configuration.
        self.voters: tuple[int, ...] | None = None
        #: Messages to log after startup.
        self.notes: list[str] = []
        #: Function that compares the configuration file with the running configuration, or None if
        #: there is no file.
        self.find_changes: Callable[[], list[str]] | None = None

    def postOptions(self) -> None:
        if sys.platform == "win32" and not self["check"]:
            _fail(describe_linux_requirement("a node"))
        try:
            if sys.platform != "win32":  # before --join adds a node that cannot run
                from raftd.server.daemon.private_names import check_twisted

                check_twisted()
            self._configure_log()
            self._load_configuration()
        except ConfigError as error:
            _fail(str(error))

    def _configure_log(self) -> None:
        if self["log-format"] not in (None, "text", "json"):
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
        from raftd.server.listeners.runtime.log_format import configure_twistd

        configure_twistd(twistd, is_json)

    def _load_configuration(self) -> None:
        options = {name: self[name] for name in DEFAULT_NODE if self[name] is not None}
        if self["config"] is None and self["join"] is None:
            self["config"] = os.environ.get("RAFTD_CONFIG") or None
        has_file = self["config"] is not None
        if self["join"] is not None and not has_file:
            self._configure_joining_node(options)
        elif options:
            raise ConfigError(
                f"--{next(iter(options))} requires --join, and cannot be combined with --config: "
                "set it in the configuration file instead"
            )
        elif self["insecure"] and not has_file:
            raise ConfigError("--insecure requires --config or --join")
        else:
            self.config = load(self["config"], self["data"])
            self.node = choose_node(self.config, self["node"])
            if has_file:
                # twistd's --rundir changes the directory later
                path, has_data = os.path.abspath(self["config"]), self["data"] is not None
                self.find_changes = partial(find_changes, self.config, self.node, path, has_data)
        if not self["insecure"]:
            check_exposure(self.config, self.node)
        seed = _parse_host_port(self["join"]) if self["join"] is not None else None
        if seed is not None and self.config.auto_membership is not None:
            raise ConfigError("--join cannot be combined with auto_membership: omit --join")
        if self["check"]:
            self._check()
        if seed is not None:
            from raftd.server.listeners.membership.manual_join import (
                join,  # slow to import, and rarely needed
            )

            self.config, self.voters, note = join(seed, self.config, self.node, has_file)
            self.notes.append(f"--join: {note}")
        elif not glob("[0-9]*", root_dir=self.config.data):  # the first start
            self._suggest_commands()

    def _configure_joining_node(self, options: dict[str, str]) -> None:
        """Create a configuration with only this node. Raises ConfigError."""
        node = self["node"] or ""
        if not (node.isascii() and node.isdigit() and int(node)):
            raise ConfigError(
                "--join requires --node ID, a positive integer that the cluster has never used"
            )
        self.node = int(node)
        address = DEFAULT_NODE | options
        for name, value in options.items():
            if name in LISTENERS:
                if not (value.isascii() and value.isdigit()):
                    raise ConfigError(f"--{name} {value}: must be a port number")
                address[name] = int(value)
        raw = DEFAULT | {"nodes": {self.node: address}, "insecure": bool(self["insecure"])}
        self.config = resolve_paths(check(raw), os.getcwd(), self["data"])

    def _check(self) -> NoReturn:
        """Validate the host names and certificates, then exit. Raises ConfigError."""
        from raftd.server.listeners.network import load_certificates
        from raftd.server.web.application import find_host_names

        find_host_names(self.config)
        load_certificates(self.config, self.node)
        print(f"the configuration of node {self.node} of cluster {self.config.cluster!r} is valid")
        raise SystemExit(0)

    def _suggest_commands(self) -> None:
        if self.config.address(self.node).client is None:
            return
        options = ["--config", self["config"]] if self["config"] else []
        put = format_command("put", "mail", "hello", *options)
        self.notes += [
            f"to put a job, run this in another terminal: {put}",
            f"to reserve it: {format_command('reserve', 'mail', *options)}",
        ]


def _parse_host_port(value: str) -> tuple[str, int]:
    with suppress(ValueError):
        host, port = parse_address(value)
        if port is not None:
            return host, port
    raise ConfigError(
        f"--join {without_secrets(value)}: must be HOST:PORT of a member's client listener, with "
        "brackets around an IPv6 address"
    )


def port_conflict_hint(options: Options, port: int | str) -> str:
    """Return instructions for changing a port, or "" if the node does not use the port."""
    address = options.config.address(options.node)
    listener = next((name for name in LISTENERS if getattr(address, name) == port), None)
    if listener is None:
        return ""
    if options["config"] is not None:
        return f". To use another port, change nodes.{options.node}.{listener} in the configuration"
    if options["join"] is not None:
        return f". To use another port, specify --{listener}"
    return (
        ". To use other ports, start the node with --config FILE and this line in FILE: "
        "{cluster: raftd, data: raftd-data, nodes: {1: {host: 127.0.0.1, line: 11310, "
        "client: 11311, peer: 11312, http: 11313}}}"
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
    from raftd.server.listeners.runtime.reactor import install

    install()  # before another module imports the default reactor
    from twisted.internet.error import CannotListenError

    from raftd.server.daemon.process import ProcessService

    parent = getattr(options, "parent", None) or {}

    def cannot_start(error: Exception) -> NoReturn:
        reason = str(error)
        if isinstance(error, CannotListenError):
            host, port = error.interface, error.port
            address = os.fsdecode(port) if host is None else format_address(host, port)
            reason = f"cannot listen on {address}: {error.socketError}"
            reason += port_conflict_hint(options, port)
        if "statusPipe" in parent:  # twistd has detached this process from the terminal
            Logger("raftd").critical("{reason}", reason=reason)
            raise CannotStart(reason)
        pidfile = parent.get("pidfile")
        if pidfile and os.path.exists(pidfile):
            os.unlink(pidfile)  # twistd does not remove it after SystemExit
        _fail(reason)

    return ProcessService(
        options.config,
        options.node,
        options.voters,
        cannot_start,
        options.find_changes,
        options.notes,
    )


def run(options: Options) -> None:
    """Run a node without twistd, until it is stopped."""
    from raftd.server.listeners.runtime.log_format import make_observer

    process = makeService(options)
    observer: Any = make_observer(sys.stderr, options["log-format"] == "json")
    process.privilegedStartService()
    # Discard Twisted's message for each port: the node logs all its listeners on one line.
    globalLogBeginner.beginLoggingTo([observer], discardBuffer=True, redirectStandardIO=False)
    process.run()
