"""The options that select a cluster, and connections to its nodes.

A command with `@cluster_options()` receives a `ClusterClient`. For jobs and tubes, it uses the
ordinary Python client, which retries on other nodes. Requests about members, users and the status
of a node use a plain connection instead, because they concern one node or must not be repeated.
"""

import os
from collections.abc import Iterable, Mapping
from contextlib import ExitStack, suppress
from functools import cached_property, wraps
from typing import Literal
from urllib.parse import urlencode

import click

from raftd.cli.support.argument_types import Callback, Decorator, parse_endpoint
from raftd.client.errors import NotFound, ResultGone
from raftd.common.addresses import format_address
from raftd.common.errors import CommandRefused, ConfigError, NodeUnreachable, RaftdError
from raftd.common.terminal.number_options import Number
from raftd.protocol.connection.admin import AdminConnection, connect_to_any
from raftd.protocol.connection.credentials import CredentialFiles, parse_credentials
from raftd.protocol.connection.tls import TlsFiles, parse_tls_files
from raftd.protocol.connection.url import (
    DEFAULT_PORT,
    HostPort,
    parse_addresses,
    replace_default_hosts,
    url_or_default,
)
from raftd.protocol.connection.url_parameters import SCHEME, SECURE_SCHEME, parse_parameters
from raftd.protocol.wire.client import Failed, Request
from raftd.raft.admin_results import AdminOutcome
lazy from raftd.client.blocking import Client

_TIMEOUT_S = 15.0
#: Maximum time in seconds to check whether a node is reachable.
_PROBE_TIMEOUT_S = 3.0


class ClusterClient(ExitStack):
    """The cluster that --url, --config or $RAFTD_URL selects.

    `client` and `connection` connect on first use, and are closed when the context exits. They
    raise NoReply if no node is reachable.
    """

    def __init__(
        self, url: str | None = None, config: str | None = None, timeout_s: float = _TIMEOUT_S
    ) -> None:
        """Raises UsageError."""
        super().__init__()
        if url is not None and config is not None:
            raise click.UsageError("--url and --config cannot be combined")
        self._url_option = url
        self.config = config
        self.timeout_s = timeout_s

    @cached_property
    def url(self) -> str:
        """The validated URL. Raises UsageError or ConfigError.

        It is determined on first use, because `raftd job` also works without a cluster.
        """
        url = self._url_option
        try:
            if self.config is not None:
                url = _read_url(self.config)
            elif url is not None and "://" not in url and "?" not in url:
                if "," not in url:
                    url = format_address(*parse_endpoint(url, DEFAULT_PORT))
                url = replace_default_hosts(url)
            url = url_or_default(url)
            parse_addresses(url)
            parse_tls_files(url)
        except ValueError as error:
            raise click.BadParameter(str(error)) from None
        return url

    @property
    def addresses(self) -> list[HostPort]:
        return parse_addresses(self.url)

    @property
    def public_addresses(self) -> list[HostPort]:
        """The addresses for the URL of another client."""
        from raftd.server.config import load

        balancer = load(self.config).load_balancer if self.config is not None else None
        return parse_addresses(balancer) if balancer else self.addresses

    @property
    def tls(self) -> TlsFiles | None:
        return parse_tls_files(self.url)

    def find_credentials(self) -> CredentialFiles:
        """Return the credentials in the URL or in $RAFTD_TOKEN. Raises ConfigError."""
        try:
            return parse_credentials(self.url)
        except ValueError as error:
            raise ConfigError(str(error)) from None

    def connect(self, timeout_s: float | None = None) -> AdminConnection:
        """Open a new connection to the first reachable node. The caller must close it."""
        credentials = self.find_credentials()
        return connect_to_any(self.addresses, self.timeout_s, self.tls, credentials, timeout_s)

    def connect_to(self, address: HostPort) -> AdminConnection:
        """Open a new connection to a specific node. The caller must close it."""
        return AdminConnection(address, self.timeout_s, self.tls, self.find_credentials())

    @cached_property
    def connection(self) -> AdminConnection:
        """The connection for administrative requests, which are never retried."""
        return self.enter_context(self.connect())

    def use_next_node(self) -> bool:
        """Move `connection` to the next reachable node of the URL. Return whether there is one."""
        addresses = list(dict.fromkeys(self.addresses))
        later = addresses[addresses.index(self.connection.address) + 1 :]
        with suppress(NodeUnreachable):
            connection = connect_to_any(later, self.timeout_s, self.tls, self.find_credentials())
            self.connection = self.enter_context(connection)
            return True
        return False

    @cached_property
    def client(self) -> Client:
        """The client for queue operations, which fails over to other nodes."""
        # Fail early if no node is reachable: the client would retry until it times out.
        with self.connect(min(self.timeout_s, _PROBE_TIMEOUT_S)):
            pass
        return self.enter_context(Client(self.url, name="raftd command", timeout=self.timeout_s))

    def request[T](self, request: Request, reply_type: type[T]) -> T:
        """Send an administrative request and return its reply. Raises RaftdError."""
        return check_reply(self.connection.send_request(request).reply, reply_type)

    def describe_limit(self) -> str:
        """Return a clause for a report that nothing was found, if the user has hidden tubes."""
        from raftd.client import internal
        from raftd.client.calls.rights import read_rights

        try:
            return internal.call(self.client, read_rights()).describe_limit()
        except RaftdError:  # the report itself matters more
            return ""


def check_reply[T](reply: object, reply_type: type[T]) -> T:
    """Return the reply if it has the expected type.

    Raises CommandRefused if the request was rejected, or RaftdError if its outcome is unknown.
    """
    if isinstance(reply, Failed):
        error = RaftdError if reply.outcome is AdminOutcome.UNKNOWN else CommandRefused
        raise error(reply.text)
    if not isinstance(reply, reply_type):
        raise RaftdError(f"unexpected reply from the node: {type(reply).__name__}")
    return reply


def cluster_options(timeout_s: float | None = _TIMEOUT_S) -> Decorator:
    """Return a decorator that adds --url and --config, and passes the argument `cluster`.

    It also adds --timeout, which defaults to `timeout_s`, unless `timeout_s` is None.
    """
    url_option = click.option(
        "--url",
        metavar="raftd://HOST:PORT,…",
        help="Client listeners of one or more nodes; raftds:// for TLS. HOST:PORT without a scheme "
        "replaces only the addresses in $RAFTD_URL.  [default: $RAFTD_URL, or "
        "raftd://127.0.0.1:11301]",
    )
    config_option = click.option(
        "--config", "-c", type=click.Path(), help="Cluster configuration file, instead of --url."
    )
    timeout_option = click.option(
        "--timeout",
        type=Number(0.1, 3600),
        default=timeout_s,
        help="Maximum time in seconds to wait for a node.",
    )

    def decorator(command: Callback) -> Callback:
        @wraps(command)
        def with_cluster(
            url: str | None, config: str | None, timeout: float = _TIMEOUT_S, **arguments: object
        ) -> None:
            with ClusterClient(url, config, timeout) as cluster:
                try:
                    command(cluster=cluster, **arguments)
                except ResultGone:
                    raise
                except NotFound as error:  # a node reports hidden jobs and schedules in this way
                    raise NotFound(f"{error}{cluster.describe_limit()}") from None

        return url_option(
            config_option(with_cluster if timeout_s is None else timeout_option(with_cluster))
        )

    return decorator


def find_listeners(config: str, name: Literal["client", "line"]) -> list[HostPort]:
    """Return the client or line listener addresses in the file `config`. Raises ConfigError.

    This machine's listeners come first, because `raftd init` requires a local connection.
    """
    from raftd.server.config import is_this_machine, load

    nodes = sorted(load(config).nodes.values(), key=lambda node: not is_this_machine(node.host))
    found = [(node.host, port) for node in nodes if (port := getattr(node, name)) is not None]
    if not found:
        raise ConfigError(f"{config}: no node has a {name} listener; add `{name}: PORT` to a node")
    return found


def format_url(addresses: Iterable[HostPort], is_secure: bool, values: Mapping[str, object]) -> str:
    hosts = ",".join(format_address(*address) for address in addresses)
    query = urlencode(values, safe="/")
    return f"{SECURE_SCHEME if is_secure else SCHEME}{hosts}{'?' * bool(query)}{query}"


def _read_url(path: str) -> str:
    """Return the URL of the cluster in a configuration file. Raises ConfigError or ValueError.

    The URL includes the certificate of a node whose key is readable on this machine, or else the
    credentials in $RAFTD_URL.
    """
    from raftd.server.config import TlsMode, is_this_machine, load

    addresses = find_listeners(path, "client")
    config = load(path)
    parameters: dict[str, str] = {}
    is_secure = config.tls is not None and config.tls.mode is not TlsMode.ACCEPT
    if config.tls is not None and is_secure:
        parameters["ca"] = config.tls.ca
        # Pods share their keys, but the node of another slot may not be a member.
        nodes = sorted(config.nodes, key=lambda id: not is_this_machine(config.nodes[id].host))
        local = [each for each in map(config.tls.for_node, nodes) if os.access(each.key, os.R_OK)]
        if local:
            parameters |= {"certificate": local[0].certificate, "key": local[0].key}
    if "key" in parameters:
        # The client would also send this token, and the node would reject it if it had expired.
        os.environ.pop("RAFTD_TOKEN", None)
    else:
        default = parse_parameters(url_or_default(None))
        names = ("token", "user", "password") if "password" in default else ("token",)
        parameters |= {name: default[name] for name in names if name in default}
    return format_url(addresses, is_secure, parameters)
