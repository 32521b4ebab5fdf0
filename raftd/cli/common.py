"""Helpers shared by all commands: error handling, connections and data directories."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import wraps
from io import BytesIO
from typing import TYPE_CHECKING, Any, Literal, NoReturn, TypeVar, cast

import click
from click.core import ParameterSource

from raftd.addresses import format_address, parse_address
from raftd.client.address import HostPort
from raftd.errors import CommandRefused, ConfigError, RaftdError

if TYPE_CHECKING:
    from raftd.client.blocking import Client
    from raftd.client.connection import Connection
    from raftd.client.credentials import CredentialFiles
    from raftd.client.tls import TlsFiles
    from raftd.wire.client import Request

CLIENT_PORT = 11301
#: Maximum time in seconds to connect to a node.
_CONNECT_TIMEOUT_S = 3.0
_SECRET_FILE_BYTES = 1 << 20
_F = TypeVar("_F", bound=Callable[..., Any])
_T = TypeVar("_T")


def fail(reason: object) -> NoReturn:
    """Print a one-line error message and exit with status 1."""
    from raftd.client.connection import printable
    from raftd.passwords import redact_tokens

    click.echo(f"raftd: {printable(redact_tokens(str(reason)))}", err=True)
    raise SystemExit(1)


@contextmanager
def handle_errors(exits_on_signals: bool = True) -> Iterator[None]:
    """Context manager that prints expected errors on one line and exits with status 1.

    With `exits_on_signals`, signals raise SystemExit, so that the command also stops its child
    processes.
    """
    from raftd import signals
    from raftd.client.connection import NoReply, NotAuthorized, Unreachable

    if exits_on_signals:
        signals.exit_on_signals()
    try:
        yield
    except NotAuthorized as reason:
        fail(reason)
    except Unreachable as reason:
        fail(
            f"no node is reachable: {reason}. Specify the client listeners with --url or $RAFTD_URL"
        )
    except NoReply as reason:
        fail(f"no reply: {reason}")
    except BrokenPipeError:  # the reader of standard output, such as `head`, has exited
        os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
        raise SystemExit(128 + 13) from None
    except (OSError, RaftdError) as error:
        fail(error)


def is_specified(name: str) -> bool:
    """Return whether the option was given on the command line."""
    return click.get_current_context().get_parameter_source(name) is ParameterSource.COMMANDLINE


def read_secret(option: str, path: str) -> bytes:
    """Return the first line of the text file `path`, which was passed as `option`.

    Raises CommandRefused or TextFileError.
    """
    return find_secret(option, path, read_secret_file(option, path))


def read_secret_file(option: str, path: str) -> bytes:
    """Read at least the first line of a file. Raises CommandRefused.

    `path` is the value of the option `option`. It may be the secret itself instead of a file name,
    so the error message contains it only if the file exists.
    """
    from raftd.textfile import UTF16_MARKS

    try:
        with open(path, "rb") as file:
            line = file.readline(_SECRET_FILE_BYTES)  # a terminal may never send EOF
            return line + file.read(_SECRET_FILE_BYTES) if line.startswith(UTF16_MARKS) else line
    except OSError as error:
        name = f"{option} {path}" if os.path.exists(path) else option
        raise CommandRefused(
            f"{name}: {error.strerror}; specify a file whose first line is the secret"
        ) from None


def find_secret(option: str, path: str, content: bytes) -> bytes:
    """Return the first line of a text file. Raises CommandRefused or TextFileError."""
    from raftd.textfile import read_lines

    secret = next(read_lines(BytesIO(content), path), "").encode()
    if not secret:
        raise CommandRefused(f"{option} {path}: the first line of the file is empty")
    return secret


# -- connections to nodes ----------------------------------------------------------------------


def parse_endpoint(value: str, default_port: int, listener: str = "client") -> HostPort:
    """Parse HOST[:PORT], the address of a listener. Raises BadParameter."""
    try:
        host, port = parse_address(value)
    except ValueError:
        from raftd.client.url import without_secrets

        raise click.BadParameter(
            f"invalid address {without_secrets(value)!r}: must be HOST:PORT of a {listener} "
            "listener, with brackets around an IPv6 address"
        ) from None
    return host, port or default_port


def cluster_options(
    timeout_s: float | None, aliases: tuple[str, ...] = ("--endpoint",)
) -> Callable[[_F], _F]:
    """Return a decorator that adds --url, --config, and --timeout unless `timeout_s` is None.

    The command receives --url or --config as `url` (default: None) and --timeout as `timeout`
    (default: `timeout_s`). `aliases` are former names of --url.
    """
    url_option = click.option(
        "--url",
        *aliases,
        "url",
        metavar="raftd://HOST:PORT,…",
        help="Client listeners of one or more nodes; raftds:// for TLS. HOST:PORT without a scheme "
        "replaces only the addresses in $RAFTD_URL.  [default: $RAFTD_URL, or "
        "raftd://127.0.0.1:11301]",
    )
    config_option = click.option(
        "--config",
        "-c",
        type=click.Path(),
        help="Cluster configuration file, instead of --url.",
    )
    timeout_option = click.option(
        "--timeout",
        type=click.FloatRange(0.1, 3600),
        default=timeout_s,
        show_default=True,
        help="Maximum time in seconds to wait for a node.",
    )

    def decorator(command: _F) -> _F:
        @wraps(command)
        def with_url(*, url: str | None, config: str | None, **arguments: Any) -> Any:
            return command(url=_select_url(url, config), **arguments)

        options = config_option(with_url if timeout_s is None else timeout_option(with_url))
        return cast(_F, url_option(options))

    return decorator


def node_options(timeout_s: float = 15.0) -> Callable[[_F], _F]:
    """Return `cluster_options` for commands that also accept --at, a former name of --url."""
    return cluster_options(timeout_s, ("--endpoint", "--at"))


def selected_config() -> str | None:
    """Return the current command's --config value."""
    config: str | None = click.get_current_context().params["config"]
    return config


def _select_url(url: str | None, config: str | None) -> str | None:
    """Return the URL for the options --url and --config, or None if neither is given."""
    from raftd.client.address import parse_addresses, url_or_default
    from raftd.client.tls import parse_tls_files

    if url is not None and config is not None:
        raise click.UsageError("--url and --config cannot be combined")
    try:
        if config is not None:
            return _read_url(config)
        if url is not None and "://" not in url and "?" not in url:
            url = _replace_hosts(url)
        parse_addresses(url)
        parse_tls_files(url_or_default(url))
    except ConfigError as error:
        fail(error)
    except ValueError as error:
        raise click.BadParameter(str(error)) from None
    return url


def _replace_hosts(hosts: str) -> str:
    """Return $RAFTD_URL with `hosts` as its client listeners."""
    from raftd.client.address import url_or_default

    if "," not in hosts:
        hosts = format_address(*parse_endpoint(hosts, CLIENT_PORT))
    scheme, separator, rest = url_or_default(None).rpartition("://")
    _, question_mark, parameters = rest.partition("?")
    return "".join((scheme, separator, hosts, question_mark, parameters))


def find_listeners(config: str, name: Literal["client", "line"]) -> list[HostPort]:
    """Return the listeners of this kind in a configuration file. Raises ConfigError.

    This machine's listeners come first, because `raftd init` requires a local connection.
    """
    from raftd.config import is_this_machine, load

    nodes = sorted(load(config).nodes.values(), key=lambda node: not is_this_machine(node.host))
    found = [(node.host, port) for node in nodes if (port := getattr(node, name)) is not None]
    if not found:
        raise ConfigError(f"{config}: no node has a {name} listener; add `{name}: PORT` to a node")
    return found


def _read_url(path: str) -> str:
    """Return the URL of the cluster in a configuration file. Raises ConfigError or ValueError.

    The URL includes the certificate of a node whose key is readable on this machine, or else the
    credentials in $RAFTD_URL.
    """
    from urllib.parse import urlencode

    from raftd.client.address import url_or_default
    from raftd.client.url import SCHEME, SECURE_SCHEME, parse_parameters
    from raftd.config import TlsMode, load

    hosts = [format_address(*listener) for listener in find_listeners(path, "client")]
    config = load(path)
    parameters: dict[str, str] = {}
    is_secure = config.tls is not None and config.tls.mode is not TlsMode.ACCEPT
    if config.tls is not None and is_secure:
        parameters["ca"] = config.tls.ca
        own = [files for files in map(config.tls.of, config.nodes) if os.access(files.key, os.R_OK)]
        if own:
            parameters |= {"certificate": own[0].certificate, "key": own[0].key}
    if "key" in parameters:
        # The client would also send this token, and the node would reject it if it has expired.
        os.environ.pop("RAFTD_TOKEN", None)
    else:
        default = parse_parameters(url_or_default(None))
        parameters |= {
            name: default[name] for name in default.keys() - {"ca", "certificate", "key"}
        }
    query = f"?{urlencode(parameters, safe='/')}" if parameters else ""
    return f"{SECURE_SCHEME if is_secure else SCHEME}{','.join(hosts)}{query}"


def find_nodes(url: str | None) -> tuple[list[HostPort], TlsFiles | None, CredentialFiles]:
    """Return the client listeners, TLS files and credentials in a URL. Raises ConfigError."""
    from raftd.client.address import parse_addresses, url_or_default
    from raftd.client.credentials import parse_credentials
    from raftd.client.tls import parse_tls_files

    url = url_or_default(url)
    try:
        return parse_addresses(url), parse_tls_files(url), parse_credentials(url)
    except ValueError as error:
        raise ConfigError(str(error)) from None


def connect_node(url: str | None, timeout: float) -> Connection:
    """Connect to a node of the cluster at `url`. Raises NoReply or ConfigError."""
    from raftd.client.connection import connect_to_any

    addresses, tls, credentials = find_nodes(url)
    return connect_to_any(addresses, timeout, tls, credentials)


def connect(url: str | None, timeout: float) -> Client:
    """Return a client of the cluster at `url`. Raises NoReply or ConfigError.

    Open a test connection to fail early if no node is reachable; the client would retry until it
    times out.
    """
    from raftd.client.blocking import Client

    with connect_node(url, min(timeout, _CONNECT_TIMEOUT_S)):
        pass
    return Client(url, name="raftd command", timeout=timeout)


def send_request(connection: Connection, request: Request, reply_type: type[_T]) -> _T:
    """Send a request and return its reply, an instance of `reply_type`. Raises NoReply.

    Exits with status 1 if the request fails.
    """
    from raftd.wire.client import Failed

    reply = connection.send_request(request).reply
    if isinstance(reply, Failed):
        fail(reply.text)
    if not isinstance(reply, reply_type):
        fail(f"unexpected reply from the node: {type(reply).__name__}")
    return reply


# -- data directories --------------------------------------------------------------------------


def directory_options(command: _F) -> _F:
    """Add the options that select a node's data directory, as in `raftd serve`."""
    config = click.option("--config", "-c", type=click.Path(), help="Cluster configuration file.")
    node = click.option("--node", "-n", metavar="ID", help="Node id.")
    data = click.option(
        "--data",
        "-d",
        type=click.Path(),
        help="Parent of the nodes' data directories.  [default: set by --config, or raftd-data]",
    )
    return config(node(data(command)))


def data_directory(command: _F) -> _F:
    """Add the options of `directory_options`, and pass the directory as argument `directory`."""

    @wraps(command)
    def with_directory(
        *, config: str | None, node: str | None, data: str | None, **arguments: Any
    ) -> None:
        with handle_errors():
            command(directory=find_directory(config, node, data), **arguments)

    return cast(_F, directory_options(with_directory))


def find_directory(config: str | None, node: str | None, data: str | None) -> str:
    """Return a node's data directory, DATA/ID. Raises ConfigError.

    Without a configuration, `node` can be omitted if there is only one data directory.
    """
    from raftd.config import choose_node, load
    from raftd.storage.slots import SlotDirectories

    if config is not None:
        loaded = load(config, data)
        slot = choose_node(loaded, node)
        assigned = SlotDirectories(loaded.data, slot).find() if loaded.auto_membership else None
        return assigned or f"{loaded.data}/{slot}"
    parent = data or "raftd-data"
    nodes = (
        sorted(name for name in os.listdir(parent) if name.isdigit())
        if os.path.isdir(parent)
        else []
    )
    if node is None and len(nodes) > 1:
        raise ConfigError(
            f"{parent} contains data for several nodes: select {', '.join(nodes)} with --node"
        )
    if not nodes:
        raise ConfigError(f"{parent} contains no raftd data directory: specify --data or --config")
    chosen = node or nodes[0]
    if chosen not in nodes:
        raise ConfigError(f"{parent}/{chosen} is not a raftd data directory")
    return f"{parent}/{chosen}"
