"""A node's certificate and the certificate authorities that it trusts.

Changed PEM files are loaded without a restart. A node's certificate contains the cluster name and
the node id (`URI:raftd://CLUSTER/node/ID`). Host names are not checked.
"""

from __future__ import annotations

import os
import ssl
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta
from typing import Any
from weakref import WeakKeyDictionary

from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes
from twisted.logger import Logger

from raftd.config import Tls
from raftd.errors import ConfigError
from raftd.limits import CERTIFICATE_WARNING_DAYS
from raftd.pki.pem import read_certificates, read_crls, read_private_key
from raftd.pki.revocations import CertificateId, Revocations, identify
from raftd.pki.uris import is_node, node_uri

_PEM = serialization.Encoding.PEM
#: Ciphers for TLS 1.2 with forward secrecy and authenticated encryption, as in TLS 1.3.
_CIPHERS = "@SECLEVEL=2:ECDHE+AESGCM:ECDHE+CHACHA20"
#: Maximum number of TLS 1.2 sessions that a context remembers. Each takes about 9 KiB.
MAX_SESSIONS = 32
_EXPIRED = 10
_REVOKED = 23
#: Messages for OpenSSL verification errors.
_REASONS = {
    3: "no revocation list found for the issuing CA",
    8: "the revocation list has an invalid signature",
    9: "the certificate is not yet valid",
    _EXPIRED: "the certificate has expired",
    12: "the revocation list has expired",
    18: "the certificate is self-signed",
    19: "the certificate is not signed by an authority in `ca`",
    20: "the certificate is not signed by an authority in `ca`",
    21: "the certificate is not signed by an authority in `ca`",
    _REVOKED: "the certificate has been revoked",
    26: "the certificate's extended key usage does not allow this purpose",
}


class Context(ssl.SSLContext):
    """A TLS context. Unlike those of `ssl.create_default_context`, it ignores SSLKEYLOGFILE, and
    verifies certificates in the same way in all versions of Python."""

    #: `Certificates._admit`, which must be called after each handshake with a remote certificate.
    admit: Callable[[Any, x509.Certificate], str]


class Certificates:
    """A node's TLS contexts. Raises ConfigError if the files are invalid."""

    #: The earliest expiry time among the certificates and revocation lists.
    expires: datetime
    #: The path of the file that expires first.
    expires_first: str
    #: Whether this node's certificate is revoked. Other nodes then refuse its connections.
    is_revoked: bool
    _peer_context: Context
    _client_context: Context
    _create_context: Callable[[bool, bool], Context]
    _log = Logger("raftd")

    def __init__(self, files: Tls, cluster: str, node: int) -> None:
        self._files = files
        self._cluster = cluster
        self._node = node
        self._file_stats = self._stat_files()
        self._load()
        self._next_warning = datetime.now(UTC)
        #: The certificates of connected clients and peers, by `SecureTransport`.
        self._peers: WeakKeyDictionary[Any, CertificateId] = WeakKeyDictionary()

    def check(self) -> None:
        """Reload changed files, and log a warning once a day if a certificate is revoked or expires
        soon. Call this every `CERTIFICATE_CHECK_S` seconds."""
        self.reload()
        self._forget_sessions(limit=1)
        now = datetime.now(UTC)
        expires_soon = self.expires - now < timedelta(days=CERTIFICATE_WARNING_DAYS)
        if now < self._next_warning or not (self.is_revoked or expires_soon):
            return
        self._next_warning = now + timedelta(days=1)
        if self.is_revoked:
            self._log.warn(
                "this node's certificate is revoked, so other nodes refuse it; renew it "
                "(see `raftd docs security renew`)"
            )
        else:
            self._log.warn(
                "{file} expires at {expires}; renew it (see `raftd docs security renew`)",
                file=self.expires_first,
                expires=f"{self.expires:%Y-%m-%d %H:%M} UTC",
            )

    @property
    def remaining_s(self) -> float:
        """Seconds until the first certificate or revocation list expires."""
        return (self.expires - datetime.now(UTC)).total_seconds()

    def reload(self, is_forced: bool = False) -> None:
        """Load the files if they have changed or `is_forced` is true. If they are invalid, keep the
        current certificates."""
        file_stats = self._stat_files()
        if file_stats == self._file_stats and not is_forced:
            return
        self._file_stats = file_stats
        try:
            self._load()
        except ConfigError as error:
            self._log.error(
                "cannot load the changed certificates, still using the old ones: {error}",
                error=error,
            )
            return
        self._log.info(
            "loaded new certificates, valid until {expires}", expires=f"{self.expires:%Y-%m-%d}"
        )
        self._close_revoked()

    def _close_revoked(self) -> None:
        """Close connections whose certificates have been revoked since the handshake."""
        revoked = [
            transport
            for transport, certificate in self._peers.items()
            if certificate in self._revocations and transport.connected
        ]
        for transport in revoked:
            transport.abortConnection()
        if revoked:
            self._log.warn(
                "closed {count} connections with revoked certificates", count=len(revoked)
            )

    def _forget_sessions(self, limit: int) -> None:
        """Replace each server context that remembers at least `limit` sessions.

        `ssl` cannot disable or clear the cache of TLS 1.2 sessions. It would hold 20,480 sessions
        for two hours, and clients can resume a session without verification of their chain.
        """
        with suppress(OSError):  # without a free descriptor, the next call tries again
            if self._peer_context.session_stats()["number"] >= limit:
                self._peer_context = self._create_context(True, True)
            if self._client_context.session_stats()["number"] >= limit:
                self._client_context = self._create_context(True, self._files.verify_clients)

    def peer_context(self) -> Context:
        """Return the context for connections from other nodes."""
        self._forget_sessions(MAX_SESSIONS)
        return self._peer_context

    def dial_context(self) -> Context:
        """Return the context for connections to other nodes."""
        return self._dial_context

    def client_context(self) -> Context:
        """Return the context for connections from clients."""
        self._forget_sessions(MAX_SESSIONS)
        return self._client_context

    def _stat_files(self) -> dict[str, tuple[int, ...]]:
        """Return metadata that changes whenever a file is modified. Missing files are omitted."""
        files = self._files
        stats: dict[str, tuple[int, ...]] = {}
        for path in filter(None, (files.ca, files.certificate, files.key, files.crl)):
            with suppress(OSError):
                stat = os.stat(path)
                stats[path] = stat.st_mtime_ns, stat.st_ctime_ns, stat.st_size, stat.st_ino
        return stats

    def _load(self) -> None:
        try:
            self._read_all()
        except ConfigError:
            raise
        except Exception as error:  # OpenSSL and cryptography have no common base exception
            raise ConfigError(f"{self._files.certificate}: invalid certificate: {error}") from None

    def _read_all(self) -> None:
        files = self._files
        authorities = read_certificates(files.ca)
        leaf, *intermediates = read_certificates(files.certificate)
        key = _read_protected_key(files.key)
        revoked = read_crls(files.crl) if files.crl is not None else []
        if not is_node(self._cluster, self._node, find_uris(leaf)):
            raise ConfigError(
                f"{files.certificate}: the certificate was not issued for this node: expected "
                f"URI:{node_uri(self._cluster, self._node)}"
            )
        if key.public_key() != leaf.public_key():
            raise ConfigError(
                f"{files.key}: private key does not match the certificate {files.certificate}"
            )

        # The key is encrypted in case `_as_file` writes it to a disk.
        password = os.urandom(32).hex().encode()
        encryption = serialization.BestAvailableEncryption(password)
        identity = [certificate.public_bytes(_PEM) for certificate in (leaf, *intermediates)]
        identity.append(key.private_bytes(_PEM, serialization.PrivateFormat.PKCS8, encryption))
        trusted = [authority.public_bytes(_PEM) for authority in authorities]
        trusted += [crl.public_bytes(_PEM) for crl in revoked]

        def context(is_server: bool, requires_certificates: bool) -> Context:
            new = Context(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
            new.admit = self._admit
            new.check_hostname = False
            new.verify_mode = ssl.CERT_REQUIRED if requires_certificates else ssl.CERT_OPTIONAL
            new.minimum_version = ssl.TLSVersion.TLSv1_2
            new.options |= ssl.OP_NO_RENEGOTIATION | ssl.OP_NO_TICKET
            new.set_ciphers(_CIPHERS)
            if is_server:
                new.num_tickets = 0
                new.set_alpn_protocols(["http/1.1"])
            with _as_file(identity) as path:
                new.load_cert_chain(path, password=password)
            with _as_file(trusted) as path:
                new.load_verify_locations(path)
            if revoked:
                new.verify_flags |= ssl.VERIFY_CRL_CHECK_LEAF
            return new

        expirations = [
            (certificate.not_valid_after_utc, files.certificate)
            for certificate in (leaf, *intermediates)
        ]
        expirations += [(authority.not_valid_after_utc, files.ca) for authority in authorities]
        expirations += [
            (crl.next_update_utc, str(files.crl)) for crl in revoked if crl.next_update_utc
        ]
        revocations = Revocations(revoked)
        is_revoked = identify(leaf) in revocations
        contexts = context(True, True), context(False, True), context(True, files.verify_clients)
        # Assign the attributes last, so that an error leaves the previous certificates in use.
        self._peer_context, self._dial_context, self._client_context = contexts
        self._create_context = context
        self._revocations, self.is_revoked = revocations, is_revoked
        self.expires, self.expires_first = min(expirations)

    def _admit(self, transport: Any, certificate: x509.Certificate) -> str:
        """Track a connection whose certificate OpenSSL has accepted, or return why it is refused.

        OpenSSL does not know about revoked keys or lists loaded during the handshake, and does not
        verify the certificate of a resumed session.
        """
        identity = identify(certificate)
        if identity in self._revocations:
            return _REASONS[_REVOKED]
        if certificate.not_valid_after_utc < datetime.now(UTC):
            return _REASONS[_EXPIRED]
        self._peers[transport] = identity
        return ""


def describe_verify_error(number: int) -> str:
    """Return the message for an OpenSSL verification error."""
    return _REASONS.get(number, f"X.509 error {number}")


@contextmanager
def _as_file(parts: list[bytes]) -> Iterator[str]:
    """Provide a path to the data. `ssl` accepts only paths, and the original files may have changed
    since they were checked."""
    if hasattr(os, "memfd_create"):
        with open(os.memfd_create("tls"), "wb") as file:
            file.writelines(parts)
            file.flush()
            yield f"/proc/self/fd/{file.fileno()}"
    else:  # `raftd tls check` also runs on macOS and Windows
        with tempfile.TemporaryDirectory() as directory:
            path = os.path.join(directory, "tls.pem")
            with open(path, "wb") as file:
                file.writelines(parts)
            yield path


def _read_protected_key(path: str) -> PrivateKeyTypes:
    key, status = read_private_key(path), os.stat(path)
    # As in PostgreSQL, root can share a key with a group. Kubernetes mounts secrets this way.
    if status.st_mode & (0o037 if status.st_uid == 0 else 0o077):
        raise ConfigError(f"{path}: other users can read or write this key: run chmod 600 {path}")
    return key


def find_uris(certificate: x509.Certificate) -> list[str]:
    """Return the URIs in the certificate."""
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except (x509.ExtensionNotFound, ValueError):
        return []
    return names.get_values_for_type(x509.UniformResourceIdentifier)


def find_common_name(certificate: x509.Certificate) -> str:
    """Return the common name of the certificate, or "" if it has none."""
    names = certificate.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)
    return str(names[0].value) if names else ""
