"""The credentials that identify a user, as far as this machine can know them.

The cluster knows tokens and passwords. It has no list of certificates, so they are searched next to
the authority's certificate, where `raftd tls` keeps them.
"""

from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

from raftd.cli.support.cluster_options import ClusterClient
from raftd.cli.support.times import format_span
from raftd.common.errors import ConfigError
from raftd.protocol.wire.client import Members, MembersRequest, TokenInfo, UserInfo

#: The paths of valid certificates by user, or None without TLS.
CertificatePaths = dict[str, list[Path]] | None


def find_certificate_paths(cluster: ClusterClient) -> CertificatePaths:
    """Return the certificates next to the URL's `ca` that are neither revoked nor expired."""
    if cluster.tls is None:
        return None
    if not cluster.tls.ca:
        return {}
    from raftd.server.pki.authority import find_certificates, read_revocation_lists
    from raftd.server.pki.identity import find_certified_user
    from raftd.server.pki.revocations import Revocations, identify

    name = cluster.request(MembersRequest(1), Members).cluster
    directory, revocations = Path(cluster.tls.ca).parent, Revocations([])
    with suppress(ConfigError):  # it is safer to list a revoked certificate than to omit one
        revocations = Revocations(read_revocation_lists(directory))
    paths: dict[str, list[Path]] = {}
    for path, certificate in find_certificates(directory):
        is_current = certificate.not_valid_after_utc > datetime.now(UTC)
        if is_current and identify(certificate) not in revocations:
            paths.setdefault(find_certified_user(name, certificate), []).append(path)
    return paths


def describe_credentials(user: UserInfo, certificates: CertificatePaths) -> list[str]:
    """Return a line for each credential of a user."""
    lines = ["password"] * user.has_password + list(map(_describe_token, user.tokens))
    if certificates is not None:
        paths = certificates.get(user.name, [])
        lines += [f"certificate {path.name}" for path in paths] or ["certificate, if issued"]
    return lines


def _describe_token(token: TokenInfo) -> str:
    if token.left_ms is None:
        return f"token {token.name}"
    left = f"{format_span(token.left_ms)} left" if token.left_ms else "expired"
    return f"token {token.name}, {left}"
