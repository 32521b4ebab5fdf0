"""A node's certificate and the certificate authorities that it trusts.

Changed PEM files are loaded without a restart. A node's certificate contains the cluster name and
the node id (`URI:raftd://CLUSTER/node/ID`). Host names are not checked.
"""

from __future__ import annotations

import os
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any, cast
from weakref import WeakKeyDictionary

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes
from OpenSSL import SSL, crypto
from twisted.internet import ssl
from twisted.logger import Logger

from raftd.config import Tls
from raftd.errors import ConfigError
from raftd.limits import CERTIFICATE_WARNING_DAYS
from raftd.pki.pem import read_certificates, read_crls, read_private_key
from raftd.pki.revocations import CertificateId, Revocations, identify
from raftd.pki.uris import is_node, node_uri

_HTTP = b"http/1.1"
#: Ciphers for TLS 1.2 with forward secrecy and authenticated encryption, as in TLS 1.3. Twisted's
#: default also includes CBC ciphers.
_CIPHERS = ssl.AcceptableCiphers.fromOpenSSLCipherString("ECDHE+AESGCM:ECDHE+CHACHA20")
_REVOKED = 23
#: Messages for OpenSSL verification errors.
_REASONS = {
    3: "no revocation list found for the issuing CA",
    8: "the revocation list has an invalid signature",
    9: "the certificate is not yet valid",
    10: "the certificate has expired",
    12: "the revocation list has expired",
    18: "the certificate is self-signed",
    19: "the certificate is not signed by an authority in `ca`",
    20: "the certificate is not signed by an authority in `ca`",
    21: "the certificate is not signed by an authority in `ca`",
    _REVOKED: "the certificate has been revoked",
    26: "the certificate's extended key usage does not allow this purpose",
}


class Certificates:
    """A node's TLS contexts. Raises ConfigError if the files are invalid."""

    #: The earliest expiry time among the certificates and revocation lists.
    expires: datetime
    #: The path of the file that expires first.
    expires_first: str
    #: Whether this node's certificate is revoked. Other nodes then refuse its connections.
    is_revoked: bool
    _log = Logger("raftd")

    def __init__(self, files: Tls, cluster: str, node: int) -> None:
        self._files = files
        self._cluster = cluster
        self._node = node
        self._file_stats = self._stat_files()
        self._load()
        self._next_warning = datetime.now(UTC)
        #: The certificates of connected clients and peers, by `tls.SecureTransport`.
        self._peers: WeakKeyDictionary[Any, CertificateId] = WeakKeyDictionary()

    def check(self) -> None:
        """Reload changed files, and log a warning once a day if a certificate is revoked or expires
        soon. Call this every `CERTIFICATE_CHECK_S` seconds."""
        self.reload()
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

    def peer_context(self) -> SSL.Context:
        """Return the context for both sides of connections between nodes."""
        return self._peer_context

    def client_context(self) -> SSL.Context:
        """Return the context for connections from clients."""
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

        def context(requires_certificates: bool) -> SSL.Context:
            ssl_context = ssl.CertificateOptions(acceptableCiphers=_CIPHERS).getContext()
            ssl_context.use_certificate(leaf)
            ssl_context.use_privatekey(cast(Any, key))
            for certificate in intermediates:
                ssl_context.add_extra_chain_cert(certificate)
            ssl_context.set_options(SSL.OP_NO_RENEGOTIATION)
            # By default, Twisted rejects clients that also offer an unsupported protocol, as curl
            # does.
            ssl_context.set_alpn_select_callback(_select_protocol)
            store = ssl_context.get_cert_store()
            assert store is not None
            for authority in authorities:
                store.add_cert(crypto.X509.from_cryptography(authority))
            for crl in revoked:
                store.add_crl(crl)
            if revoked:
                store.set_flags(crypto.X509StoreFlags.CRL_CHECK)
            ssl_context.set_verify(
                SSL.VERIFY_PEER | (SSL.VERIFY_FAIL_IF_NO_PEER_CERT if requires_certificates else 0),
                self._verify,
            )
            return ssl_context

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
        # Assign the attributes last, so that an error leaves the previous certificates in use.
        self._peer_context, self._client_context = context(True), context(files.verify_clients)
        self._revocations, self.is_revoked = revocations, is_revoked
        self.expires, self.expires_first = min(expirations)

    def _verify(
        self, connection: SSL.Connection, certificate: crypto.X509, number: int, depth: int, ok: int
    ) -> bool:
        """Return whether a remote certificate passed OpenSSL's checks and has not been revoked."""
        transport = connection.get_app_data()  # a `tls.SecureTransport`
        if ok and depth == 0:
            self._peers[transport] = identify(certificate.to_cryptography())
            if self._peers[transport] in self._revocations:
                number, ok = _REVOKED, False
        if not ok and not transport.verify_error:
            transport.verify_error = _REASONS.get(number, f"X.509 error {number}")
        return bool(ok)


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


def _select_protocol(connection: SSL.Connection, offered: list[bytes]) -> Any:
    return _HTTP if _HTTP in offered else SSL.NO_OVERLAPPING_PROTOCOLS
