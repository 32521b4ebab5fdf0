"""`raftd tls`: certificates for the nodes and clients of a cluster (docs/operating/security.md)."""

from contextlib import suppress
from datetime import UTC, datetime, timedelta
from itertools import combinations
from pathlib import Path

import click
lazy from cryptography.x509 import Certificate

from raftd.cli.security.client_files import (
    CERTIFICATE_DAYS,
    check_certificate_name,
    find_certificate_files,
    format_export,
    read_authority,
)
from raftd.cli.support.cluster_options import format_url
from raftd.common.errors import CommandRefused, ConfigError, RaftdError
from raftd.common.limits import CERTIFICATE_WARNING_DAYS
from raftd.common.reporting import format_command
from raftd.protocol.connection.url import parse_addresses
lazy from raftd.server.config import Config, Tls
lazy from raftd.server.pki.authority import CertifiedKey
lazy from raftd.server.pki.certificate_loader import Certificates

_DAYS = click.option(
    "--days",
    type=click.IntRange(1, 7300),
    default=CERTIFICATE_DAYS,
    help="Certificate lifetime in days.",
)
_CONFIG = click.option(
    "--config", "-c", type=click.Path(), required=True, help="Cluster configuration file."
)
_DIRECTORY = click.option(
    "--directory",
    "-d",
    type=click.Path(path_type=Path),
    help="Directory for certificates and keys.  [default: tls, next to the configuration file]",
)
#: Lifetime of the certificate authority in days.
_AUTHORITY_DAYS = 3_650


@click.group(short_help="Manage certificates.")
def tls() -> None:
    """Manage a cluster's node and client certificates."""


@tls.command(short_help="Create a certificate authority and node certificates.")
@_CONFIG
@_DIRECTORY
@_DAYS
def init(config: str, directory: Path | None, days: int) -> None:
    """Create a certificate authority, a certificate for each node, and one for an operator.

    Copy ca.pem, crl.pem, node-ID.pem and node-ID.key to each node. Do not keep ca.key on a node,
    because it can be used to impersonate any node.
    """
    from raftd.server.config import is_this_machine, load
    from raftd.server.pki.authority import (
        create_revocation_list,
        new_authority,
        new_client,
        new_node,
        save,
        write,
    )

    target = _find_directory(directory, config)
    loaded = load(config)
    authority = new_authority(loaded.cluster, _AUTHORITY_DAYS)
    issued = {"ca": authority, "operator": new_client(authority, loaded.cluster, "operator", days)}
    for node in loaded.nodes:
        hosts = _find_hosts(loaded, node)
        issued[f"node-{node}"] = new_node(authority, loaded.cluster, node, hosts, days)
    for name in issued:
        for file in (target / f"{name}.pem", target / f"{name}.key"):
            if file.exists():
                raise CommandRefused(
                    f"{file} already exists: to renew certificates, run `raftd tls renew`. "
                    "Nothing was changed"
                )
    target.mkdir(mode=0o700, parents=True, exist_ok=True)
    for name, signed in issued.items():
        save(target, name, signed)
    write(target / "crl.pem", create_revocation_list(authority, [], None))
    write(target / "README", _README.encode())
    path = "tls" if directory is None else directory.absolute()
    nodes = ", ".join(map(str, loaded.nodes))
    click.echo(f"Created certificates for nodes {nodes} in {target}.")
    url = _find_url(loaded, target.absolute(), "operator")
    steps = "Start the nodes"
    if not all(is_this_machine(node.host) for node in loaded.nodes.values()):
        steps = (
            "Copy the configuration, ca.pem, crl.pem, node-N.pem and node-N.key to node N, and "
            "start the nodes"
        )
    click.echo(
        f"{steps}:\n    {format_command('serve', '--config', config, '--node', 'N')}\n"
        f"Then, on the host of a node:\n"
        f"    {format_command('init', 'operator', '--config', config)}\n"
        f"To connect from here:\n    {format_export(url)}",
        err=True,
    )
    if loaded.tls is None:  # the settings come last, so that a script can append them
        click.echo(
            "Add to the configuration file:\n\ntls:\n"
            f"  ca: {path}/ca.pem\n"
            f"  certificate: {path}/node-{{node}}.pem\n"
            f"  key: {path}/node-{{node}}.key\n"
            f"  crl: {path}/crl.pem"
        )


_README = """\
ca.pem        certificate authority, for all nodes and clients
ca.key        key that signs certificates; do not keep it on a node
crl.pem       revocation list, for all nodes
node-N.pem    certificate of node N, only for that node
node-N.key    key of node N, only for that node
operator.pem  client certificate for the command line
operator.key  key of operator.pem
"""


@tls.command(short_help="Renew node and client certificates.")
@_CONFIG
@_DIRECTORY
@_DAYS
@click.option(
    "--node",
    "-n",
    type=click.IntRange(1),
    multiple=True,
    help="Id of a node to renew. Can be repeated.  [default: all nodes and clients]",
)
def renew(config: str, directory: Path | None, days: int, node: tuple[int, ...]) -> None:
    """Renew certificates, using the existing certificate authority.

    Copy the new certificates to the nodes and clients. If a node's key was revoked, a new key is
    generated and must also be copied. Nodes reload changed files within seconds, without dropping
    connections.

    A client certificate is renewed if it is in the directory with its key and is not revoked. The
    revocation list is renewed if it would expire before the new certificates.
    """
    from raftd.server.config import load
    from raftd.server.pki.authority import (
        find_certificates,
        new_client,
        new_node,
        reusable_key,
        save,
    )
    from raftd.server.pki.identity import find_uris
    from raftd.server.pki.uris import find_user

    directory = _find_directory(directory, config)
    loaded = load(config)
    for id in node:
        if id not in loaded.nodes:
            raise CommandRefused(
                f"--node {id}: node not found in the configuration. Nothing was changed"
            )
    authority = read_authority(directory)
    for id in node or loaded.nodes:
        name, hosts = f"node-{id}", _find_hosts(loaded, id)
        key = reusable_key(directory, name)
        signed = new_node(authority, loaded.cluster, id, hosts, days, key)
        save(directory, name, signed)
        note = f"; generated a new {name}.key: copy both files" if key is None else ""
        _print_expiry(directory, name, signed, note)
    for path, certificate in [] if node else [*find_certificates(directory)]:
        user = find_user(loaded.cluster, find_uris(certificate))
        key = reusable_key(directory, path.stem) if user else None
        if key is not None and key.public_key() == certificate.public_key():
            signed = new_client(authority, loaded.cluster, user, days, key)
            save(directory, path.stem, signed)
            _print_expiry(directory, path.stem, signed)
    _renew_revocation_list(directory, authority, max(days, CERTIFICATE_WARNING_DAYS))


def _renew_revocation_list(directory: Path, authority: CertifiedKey, days: int) -> None:
    """Make crl.pem, if it exists, begin with a list of the authority that is valid for `days`.

    The procedure for replacing an authority keeps only the first list.
    """
    from raftd.server.pki.authority import read_revocation_lists, update_revocation_list

    if not (lists := read_revocation_lists(directory)):
        return
    first, end = lists[0], datetime.now(UTC) + timedelta(days=days)
    if first.issuer != authority.certificate.subject or (first.next_update_utc or end) < end:
        update_revocation_list(directory, authority)
        click.echo(f"{directory}/crl.pem was renewed: copy it to all nodes")


def _find_hosts(config: Config, node: int) -> list[str]:
    """Return the host names and addresses that clients use to reach a node."""
    from raftd.server.web.auth.csrf import host_name

    shared = filter(None, (*config.http_names, config.load_balancer))
    return [config.address(node).host, *filter(None, map(host_name, shared))]


def _print_expiry(directory: Path, name: str, signed: CertifiedKey, note: str = "") -> None:
    expires = signed.certificate.not_valid_after_utc
    click.echo(f"{directory}/{name}.pem is valid until {expires:%Y-%m-%d}{note}")


@tls.command(short_help="Create a client certificate.")
@click.argument("user")
@_CONFIG
@_DIRECTORY
@_DAYS
@click.option(
    "--renew",
    is_flag=True,
    help="Renew an existing certificate. The key changes only if it was revoked.",
)
def client(user: str, config: str, directory: Path | None, days: int, renew: bool) -> None:
    """Create a certificate and a key for the user USER, and print a URL that uses them.

    If the cluster has users, the certificate authenticates this user (`raftd user add USER`).
    """
    from raftd.server.config import load
    from raftd.server.pki.authority import new_client, reusable_key, save

    directory = _find_directory(directory, config)
    check_certificate_name(user)
    key_path = directory / f"{user}.key"
    if not renew and (key_path.exists() or (directory / f"{user}.pem").exists()):
        raise CommandRefused(
            f"{directory}/{user}.pem or {user}.key already exists: to renew the certificate, "
            "use --renew. Nothing was changed"
        )
    if renew and not key_path.exists():
        raise CommandRefused(
            f"{key_path} does not exist: to create it, move {user}.pem to another directory if it "
            "exists, and omit --renew. Nothing was changed"
        )
    authority = read_authority(directory)
    key = reusable_key(directory, user) if renew else None
    if renew and key is None:
        reason = "the old key was revoked, or its authority was replaced"
        click.echo(f"generated a new {key_path} because {reason}", err=True)
    loaded = load(config)
    save(directory, user, new_client(authority, loaded.cluster, user, days, key))
    click.echo(_find_url(loaded, directory, user))


def _find_url(config: Config, directory: Path, user: str) -> str:
    """Return the URL of a user. Its address is a placeholder if no node has a client listener."""
    addresses = [(node.host, node.client) for node in config.nodes.values() if node.client]
    if config.load_balancer:
        addresses = parse_addresses(config.load_balancer)
    url = format_url(addresses, True, find_certificate_files(directory, user))
    return url if addresses else url.replace("://", "://HOST:PORT", 1)


@tls.command(short_help="Revoke certificates and their keys.")
@click.argument("certificates", nargs=-1, required=True, type=click.Path(path_type=Path))
@_CONFIG
@_DIRECTORY
def revoke(certificates: tuple[Path, ...], config: str, directory: Path | None) -> None:
    """Add the given CERTIFICATES (PEM files) to the revocation list, crl.pem.

    Copy the list to each node afterwards. All other certificates with the same keys are revoked
    too, such as those issued before a renewal.
    """
    from raftd.server.pki.authority import has_signed, update_revocation_list
    from raftd.server.pki.pem import read_certificates

    directory = _find_directory(directory, config)
    authority = read_authority(directory)
    to_revoke: dict[Certificate, Path] = {}
    for path in certificates:
        first, *others = read_certificates(path)
        issuers = {each.issuer for each in (first, *others)}
        to_revoke |= {first: path} | {each: path for each in others if each.subject not in issuers}
    for certificate, path in to_revoke.items():
        if certificate == authority.certificate:
            raise CommandRefused(f"cannot revoke the CA certificate {path}. Nothing was changed")
        if not has_signed(authority, certificate):
            raise CommandRefused(
                f"{path} was not signed by the CA in {directory}. Nothing was changed"
            )
    crl_path = directory / "crl.pem"
    if not crl_path.exists():
        click.echo(
            f"{crl_path} not found: creating a new list without any earlier revocations",
            err=True,
        )
    update_revocation_list(directory, authority, to_revoke)
    click.echo(f"Copy {crl_path} to the configured `tls.crl` path on each node")


@tls.command(short_help="Check node and client certificates.")
@_CONFIG
@click.option(
    "--warn",
    type=click.IntRange(0),
    default=CERTIFICATE_WARNING_DAYS,
    help="Fail if a certificate expires within this many days.",
)
def check(config: str, warn: int) -> None:
    """Check the certificates of the nodes whose keys are on this machine.

    Each node performs a handshake in memory with itself and with the others. Client certificates in
    the same directory are listed if they are revoked or expire soon.

    Exit with status 1 if a certificate is invalid or expires soon, or if a node certificate is
    revoked.
    """
    from raftd.server.config import load
    from raftd.server.pki.authority import find_certificates
    from raftd.server.pki.identity import find_uris
    from raftd.server.pki.pem import read_crls
    from raftd.server.pki.revocations import Revocations, identify
    from raftd.server.pki.uris import find_user

    is_ok = True
    loaded = load(config)
    if loaded.tls is None:
        raise CommandRefused(
            f"{config} has no `tls` section: run `raftd tls init` and add the "
            "settings that it prints"
        )
    nodes = [node for node in loaded.nodes if Path(loaded.tls.for_node(node).key).exists()]
    if not nodes:
        raise CommandRefused(f"this machine has no node key: {loaded.tls.key} does not exist")
    usable: dict[int, Certificates] = {}
    for node in nodes:
        files = loaded.tls.for_node(node)
        try:
            certificates = Certificates(files, loaded.cluster, node)
            _check_usable(certificates, files)
        except ConfigError as error:
            click.echo(f"node {node}: {error}")
            is_ok = False
            continue
        usable[node] = certificates
        days = (certificates.expires - datetime.now(UTC)).days
        text = f"node {node}: valid until {certificates.expires:%Y-%m-%d %H:%M} UTC"
        if days < warn:
            remedy = _find_remedy(certificates, certificates.expires_first)
            text += f" (expires in {days} days): {remedy}"
            is_ok = False
        click.echo(text)
    for node, peer in combinations(usable, 2):
        if problem := usable[node].find_problem(usable[peer]):
            click.echo(f"nodes {node} and {peer} cannot connect: {problem}")
            is_ok = False
    revocations = Revocations([])
    if loaded.tls.crl is None:
        click.echo("`tls.crl` is not set: nodes will accept revoked certificates")
    else:
        with suppress(RaftdError):  # already reported for each node
            revocations = Revocations(read_crls(loaded.tls.crl))
    node_certificates = {Path(loaded.tls.for_node(node).certificate) for node in nodes}
    for path, certificate in find_certificates(Path(loaded.tls.ca).parent):
        expires = certificate.not_valid_after_utc
        if path in node_certificates:
            continue
        if identify(certificate) in revocations:
            click.echo(f"{path} is revoked")
        elif (expires - datetime.now(UTC)).days < warn and find_user(
            loaded.cluster, find_uris(certificate)
        ):
            click.echo(f"{path} expires at {expires:%Y-%m-%d %H:%M} UTC: renew or delete it")
            is_ok = False
    raise SystemExit(0 if is_ok else 1)


def _check_usable(certificates: Certificates, files: Tls) -> None:
    """Raise ConfigError if nodes with these files would refuse each other or an authority."""
    if certificates.is_revoked:
        raise ConfigError(f"{files.certificate} is revoked: renew it")
    if certificates.remaining_s < 0:
        expired = f"{certificates.expires:%Y-%m-%d %H:%M} UTC"
        remedy = _find_remedy(certificates, "it")
        raise ConfigError(f"{certificates.expires_first} expired at {expired}: {remedy}")
    if problem := certificates.find_problem(certificates):
        raise ConfigError(f"nodes refuse {files.certificate}: {problem}")
    if names := "; ".join(certificates.authorities_without_list):
        raise ConfigError(f"{files.crl} needs a revocation list from each authority: add {names}")


def _find_remedy(certificates: Certificates, name: str) -> str:
    """Return the remedy for the file that expires first, which the text calls `name`."""
    from raftd.server.pki.authority import REPLACE_AUTHORITY

    return REPLACE_AUTHORITY if certificates.is_authority_first else f"renew {name}"


def _find_directory(directory: Path | None, config: str) -> Path:
    """Return `directory`, or by default `tls` next to the configuration file."""
    return directory if directory is not None else Path(config).parent / "tls"
