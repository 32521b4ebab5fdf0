"""Creation of CA, node and client certificates, and of revocation lists.

Keys use the P-256 curve and have no passphrase. Key files are readable only by their owner.
"""

import ipaddress
import os
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import NamedTuple

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.types import PublicKeyTypes
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from raftd.common.errors import RaftdError
from raftd.common.system import files
from raftd.server.pki.pem import read_certificates, read_crls, read_private_key
from raftd.server.pki.revocations import Revocations, identify, key_hash, key_hash_extension
from raftd.server.pki.uris import node_uri, user_uri

#: Certificates are backdated by this much to allow for clock skew.
_CLOCK_TOLERANCE = timedelta(hours=1)
#: Lifetime of revocation lists. If a list has expired, all certificates are rejected.
_CRL_VALIDITY = timedelta(days=10 * 365)
_CURVE = ec.SECP256R1()
#: The remedy for an authority that expires.
REPLACE_AUTHORITY = "replace the authority (see `raftd docs access replace`)"


class CertifiedKey(NamedTuple):
    """A certificate and its private key."""

    certificate: x509.Certificate
    key: ec.EllipticCurvePrivateKey

    @property
    def pem(self) -> bytes:
        return self.certificate.public_bytes(Encoding.PEM)

    @property
    def key_identifier(self) -> x509.AuthorityKeyIdentifier:
        """The identifier in the certificate, which other tools derive in other ways."""
        with suppress(x509.ExtensionNotFound):
            own = self.certificate.extensions.get_extension_for_class(x509.SubjectKeyIdentifier)
            return x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(own.value)
        return x509.AuthorityKeyIdentifier.from_issuer_public_key(self.key.public_key())

    @property
    def key_pem(self) -> bytes:
        return self.key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


def new_authority(cluster: str, days: int) -> CertifiedKey:
    """Create a certificate authority for a cluster. It cannot issue intermediate CAs."""
    key = ec.generate_private_key(_CURVE)
    # The name is unique, because a cluster has two authorities while one is being replaced.
    name = _common_name(f"raftd {_truncate(cluster, 40)} {os.urandom(4).hex()}")
    end = datetime.now(UTC) + timedelta(days=days)
    builder = _create_builder(name, key, end, is_authority=True).issuer_name(name)
    return CertifiedKey(builder.sign(key, hashes.SHA256()), key)


def new_node(
    authority: CertifiedKey,
    cluster: str,
    node: int,
    hosts: Iterable[str],
    days: int,
    key: ec.EllipticCurvePrivateKey | None = None,
) -> CertifiedKey:
    """Create a node certificate for the host names and addresses in `hosts`.

    A key is generated unless `key` is given. Raises RaftdError.
    """
    names: list[x509.GeneralName] = [x509.UniformResourceIdentifier(node_uri(cluster, node))]
    # RFC 5280 does not allow the final dot of an absolute name, and some versions of Go reject it.
    relative = (host.removesuffix(".") for host in hosts)
    for host in dict.fromkeys([*relative, "localhost", "127.0.0.1", "::1"]):
        try:
            names.append(x509.IPAddress(ipaddress.ip_address(host)))
        except ValueError:
            names.append(x509.DNSName(_encode_host(host)))
    uses = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
    return _sign(authority, f"raftd {cluster} node {node}", names, uses, days, key)


def new_client(
    authority: CertifiedKey,
    cluster: str,
    user: str,
    days: int,
    key: ec.EllipticCurvePrivateKey | None = None,
) -> CertifiedKey:
    """Create a client certificate for a user. A key is generated unless `key` is given.

    Raises RaftdError.
    """
    names: list[x509.GeneralName] = [x509.UniformResourceIdentifier(user_uri(cluster, user))]
    uses = [ExtendedKeyUsageOID.CLIENT_AUTH]
    return _sign(authority, f"raftd {cluster} user {user}", names, uses, days, key)


def create_revocation_list(
    authority: CertifiedKey,
    certificates: Iterable[x509.Certificate],
    previous: Iterable[x509.RevokedCertificate] | None,
) -> bytes:
    """Return a PEM revocation list that adds `certificates` to the `previous` entries."""
    now = datetime.now(UTC)
    entries = {entry.serial_number: entry for entry in previous or ()}
    for certificate in certificates:
        number = certificate.serial_number
        known = entries.get(number)
        entry = x509.RevokedCertificateBuilder().serial_number(number)
        entry = entry.revocation_date(now if known is None else known.revocation_date_utc)
        entries[number] = entry.add_extension(
            key_hash_extension(certificate.public_key()), critical=False
        ).build()
    builder = x509.CertificateRevocationListBuilder()
    for revoked in entries.values():
        builder = builder.add_revoked_certificate(revoked)
    return (
        builder.issuer_name(authority.certificate.subject)
        .last_update(now - _CLOCK_TOLERANCE)
        .next_update(now + _CRL_VALIDITY)
        .add_extension(authority.key_identifier, critical=False)
        .add_extension(x509.CRLNumber(int(now.timestamp())), critical=False)
        .sign(authority.key, hashes.SHA256())
        .public_bytes(Encoding.PEM)
    )


def _sign(
    authority: CertifiedKey,
    subject: str,
    names: list[x509.GeneralName],
    uses: list[x509.ObjectIdentifier],
    days: int,
    key: ec.EllipticCurvePrivateKey | None,
) -> CertifiedKey:
    key = key or ec.generate_private_key(_CURVE)
    now, expires = datetime.now(UTC), authority.certificate.not_valid_after_utc
    if expires <= now:
        raise RaftdError(
            f"the CA certificate expired at {expires:%Y-%m-%d %H:%M} UTC: {REPLACE_AUTHORITY}"
        )
    end = min(now + timedelta(days=days), expires)
    builder = (
        _create_builder(_common_name(subject), key, end, is_authority=False)
        .issuer_name(authority.certificate.subject)
        .add_extension(x509.ExtendedKeyUsage(uses), critical=False)
        .add_extension(x509.SubjectAlternativeName(names), critical=False)
        .add_extension(authority.key_identifier, critical=False)
    )
    return CertifiedKey(builder.sign(authority.key, hashes.SHA256()), key)


def _encode_host(host: str) -> str:
    """Return a host name in its ASCII form. Raises RaftdError."""
    try:
        return host.encode("idna").decode()
    except UnicodeError:
        raise RaftdError(f"invalid host name {host!r}") from None


def _create_builder(
    subject: x509.Name, key: ec.EllipticCurvePrivateKey, end: datetime, is_authority: bool
) -> x509.CertificateBuilder:
    """Return a builder for a certificate that is valid until `end`."""
    constraints = x509.BasicConstraints(ca=is_authority, path_length=0 if is_authority else None)
    usage = x509.KeyUsage(
        digital_signature=not is_authority,
        key_cert_sign=is_authority,
        crl_sign=is_authority,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(datetime.now(UTC) - _CLOCK_TOLERANCE)
        .not_valid_after(end)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .add_extension(constraints, critical=True)
        .add_extension(usage, critical=True)
    )


def _common_name(text: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, _truncate(text, 64))])


def _truncate(text: str, max_bytes: int) -> str:
    return text.encode()[:max_bytes].decode(errors="ignore")


# -- files ------------------------------------------------------------------------------------


def find_certificates(directory: Path) -> Iterator[tuple[Path, x509.Certificate]]:
    """Yield all certificates in the PEM files of a directory, with their paths."""
    for path in sorted(directory.glob("*.pem")):
        with suppress(RaftdError):  # files without certificates, such as crl.pem
            yield from ((path, certificate) for certificate in read_certificates(path))


def read_revocation_lists(directory: Path) -> list[x509.CertificateRevocationList]:
    """Read the revocation lists in crl.pem, if it exists. Raises RaftdError."""
    path = directory / "crl.pem"
    return read_crls(path) if path.exists() else []


def update_revocation_list(
    directory: Path, authority: CertifiedKey, certificates: Iterable[x509.Certificate] = ()
) -> None:
    """Merge the authority's lists in crl.pem into a new one that also has `certificates`.

    The lists of other authorities follow it. Concurrent updates take turns. Raises RaftdError.
    """
    with ExitStack() as stack:
        with suppress(ImportError, OSError):  # Windows and some file systems have no such locks
            import fcntl

            descriptor = os.open(directory, os.O_RDONLY)
            stack.callback(os.close, descriptor)
            fcntl.flock(descriptor, fcntl.LOCK_EX)
        lists, issuer = read_revocation_lists(directory), authority.certificate.subject
        previous = [entry for crl in lists if crl.issuer == issuer for entry in crl]
        own = create_revocation_list(authority, certificates, previous)
        others = [crl.public_bytes(Encoding.PEM) for crl in lists if crl.issuer != issuer]
        write(directory / "crl.pem", b"".join([own, *others]))


def has_signed(authority: CertifiedKey, certificate: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(authority.certificate)
    except ValueError, TypeError, InvalidSignature:
        return False
    return True


def read_key(path: Path) -> ec.EllipticCurvePrivateKey:
    """Read a private key. Raises RaftdError."""
    key = read_private_key(path)
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise RaftdError(f"{path} is not an elliptic curve key; use a key from `raftd tls init`")
    return key


def reusable_key(directory: Path, name: str) -> ec.EllipticCurvePrivateKey | None:
    """Return the key in `name.key` if it exists and is trusted, or None. Raises RaftdError."""
    path = directory / f"{name}.key"
    key = read_key(path) if path.exists() else None
    return key if key is not None and is_trusted(directory, key.public_key()) else None


def is_trusted(directory: Path, public_key: PublicKeyTypes) -> bool:
    """Return whether certificates with this key are still trusted.

    They are not if one has been revoked, because the key may have been stolen. The same applies if
    their authority is no longer in ca.pem, because its revocations are unknown. Raises RaftdError.
    """
    revocations = Revocations(read_revocation_lists(directory))
    known_ids = [identify(certificate) for _, certificate in find_certificates(directory)]
    found = [known for known in known_ids if known.key_hash == key_hash(public_key)]
    if revocations.includes_key(public_key) or revocations.includes_any(found):
        return False
    authorities = {ca.subject.public_bytes() for ca in read_certificates(directory / "ca.pem")}
    return not found or any(known.issuer in authorities for known in found)


def write(path: Path, data: bytes, is_secret: bool = False) -> None:
    """Write a file atomically. If `is_secret`, only its owner can read it. Raises RaftdError."""
    new = path.with_name(path.name + ".new")
    try:
        with open(
            os.open(new, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600 if is_secret else 0o644), "wb"
        ) as file:
            file.write(data)
            file.flush()
            files.sync(file.fileno())
        new.replace(path)
    except OSError as error:
        raise RaftdError(f"cannot write {path}: {error.strerror}") from None


def save(directory: Path, name: str, signed: CertifiedKey) -> None:
    """Write `name.pem` and `name.key`. Raises RaftdError.

    The file of an unchanged key is left alone, so that it keeps its owner and permissions.
    """
    key_path = directory / f"{name}.key"
    if not key_path.exists() or key_path.read_bytes() != signed.key_pem:
        write(key_path, signed.key_pem, is_secret=True)
    write(directory / f"{name}.pem", signed.pem)
