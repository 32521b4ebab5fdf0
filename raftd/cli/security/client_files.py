"""The files with which a client logs in, and the URL that names them."""

import re
import shlex
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from raftd.cli.security.access_requests import read_audit_log
from raftd.cli.security.issued_secret import DEFAULT_TOKEN, issue_token
from raftd.cli.support.cluster_options import ClusterClient, format_url
from raftd.common.errors import CommandRefused, LoginFailed, NodeUnreachable, RaftdError
from raftd.common.new_files import check_does_not_exist
from raftd.protocol.connection.admin import connect_to_any
from raftd.protocol.connection.credentials import CredentialFiles
from raftd.protocol.connection.tls import TlsFiles
from raftd.protocol.schema.users import AddToken, Change
from raftd.protocol.wire.client import Members, MembersRequest
lazy from raftd.server.pki.authority import CertifiedKey

#: Default lifetime of a certificate in days.
CERTIFICATE_DAYS = 365
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]*")

#: The files of a URL, by the name of their parameter.
Files = dict[str, Path]


def format_export(url: str) -> str:
    return f"export RAFTD_URL={shlex.quote(url)}"


def find_certificate_files(directory: Path, user: str) -> Files:
    return {
        "ca": directory / "ca.pem",
        "certificate": directory / f"{user}.pem",
        "key": directory / f"{user}.key",
    }


def check_certificate_name(user: str) -> None:
    """Raise CommandRefused unless the files of a certificate can have this name."""
    if not _NAME.fullmatch(user):
        raise CommandRefused(
            f"invalid name {user!r}: must contain only letters, digits, '.', '_' and '-', and "
            "start with a letter or a digit"
        )
    if user in ("ca", "crl") or user.startswith("node-"):
        raise CommandRefused(
            f"the name {user!r} is reserved for cluster files. Nothing was changed"
        )


def read_authority(directory: Path) -> CertifiedKey:
    """Read the CA certificate and key. Raises RaftdError."""
    from raftd.server.pki.authority import CertifiedKey, read_key
    from raftd.server.pki.pem import read_certificates

    if not (directory / "ca.key").exists():
        raise RaftdError(
            f"CA key {directory}/ca.key does not exist: specify its directory with --directory"
        )
    key = read_key(directory / "ca.key")
    for certificate in read_certificates(directory / "ca.pem"):
        if certificate.public_key() == key.public_key():
            return CertifiedKey(certificate, key)
    raise RaftdError(f"{directory}/ca.key does not match any certificate in {directory}/ca.pem")


def requires_certificate(cluster: ClusterClient) -> bool:
    """Return whether the nodes refuse a client that has no certificate."""
    if cluster.tls is None or not cluster.tls.certificate:
        return False
    tls = TlsFiles(cluster.tls.ca)
    try:
        with (
            suppress(LoginFailed),
            connect_to_any(cluster.addresses, cluster.timeout_s, tls, CredentialFiles()),
        ):
            pass
    except NodeUnreachable:
        return True
    return False


@contextmanager
def issue_credentials(
    cluster: ClusterClient, user: str, out: Path
) -> Iterator[tuple[list[Change], str]]:
    """Write the credentials of a new user, whom the block adds, to the directory `out`.

    The block receives the changes that the credentials need, and the user's URL. They are a
    certificate if the authority's key is next to its certificate, and otherwise a token. Raises
    RaftdError.
    """
    check_certificate_name(user)
    out = out.absolute()
    name = cluster.request(MembersRequest(1), Members).cluster
    ca = Path(cluster.tls.ca) if cluster.tls is not None and cluster.tls.ca else None
    if ca is not None and ca.with_name("ca.key").exists():
        from raftd.server.pki.authority import is_trusted, new_client, reusable_key, save
        from raftd.server.pki.pem import read_certificates

        key, old = reusable_key(ca.parent, user), ca.with_name(f"{user}.pem")
        is_known = key is not None or (
            old.exists() and is_trusted(ca.parent, read_certificates(old)[0].public_key())
        )
        actions = (record.what for record in read_audit_log(cluster) if record.to == user)
        changes = (action for action in actions if action in ("add-user", "remove-user"))
        if is_known and next(changes, "") == "remove-user":
            raise CommandRefused(
                f"{old} may belong to the removed user {user}: run `raftd tls revoke` first, or "
                "omit --out to use that certificate. Nothing was changed"
            )
        files = find_certificate_files(out, user)
        signed = new_client(read_authority(ca.parent), name, user, CERTIFICATE_DAYS, key)
        _prepare(out, ca, files)
        # With the user's name, clients ignore $RAFTD_TOKEN.
        yield [], f"{format_url(cluster.public_addresses, True, files)}&user={user}"
        save(ca.parent, user, signed)  # for `raftd tls renew` and `raftd tls check`
        save(out, user, signed)
        return
    if requires_certificate(cluster):
        raise CommandRefused(
            "the nodes require a client certificate, but ca.key is not next to ca.pem: run this "
            "command where the key is, or omit --out and use a certificate from your own "
            "authority. Nothing was changed"
        )
    files = ({"ca": out / "ca.pem"} if ca is not None else {}) | {"token": out / f"{user}.token"}
    _prepare(out, ca, files)
    with issue_token(str(files["token"]), is_quiet=True) as digest:
        url = format_url(cluster.public_addresses, cluster.tls is not None, files)
        yield [AddToken(user, DEFAULT_TOKEN, digest)], url


def _prepare(out: Path, ca: Path | None, files: Files) -> None:
    """Create `out` with a copy of `ca`. Raises CommandRefused if a file would be overwritten."""
    copy = out / "ca.pem"
    try:
        is_copied = ca is not None and copy.is_file() and copy.read_bytes() == ca.read_bytes()
        for path in files.values():
            if path != copy or not is_copied:
                check_does_not_exist(str(path))
        out.mkdir(mode=0o700, parents=True, exist_ok=True)
        if ca is not None and not copy.exists():
            shutil.copyfile(ca, copy)
    except OSError as error:
        raise CommandRefused(f"--out {out}: {error.strerror}. Nothing was changed") from None
