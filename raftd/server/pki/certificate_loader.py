"""A node's certificate and the certificate authorities that it trusts.

Changed PEM files are loaded without a restart. A node's certificate contains the cluster name and
the node id (`URI:raftd://CLUSTER/node/ID`). Host names are not checked.
"""

import os
import shlex
import ssl
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Protocol
from weakref import WeakKeyDictionary, WeakSet

from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes
from twisted.logger import Logger

from raftd.common.errors import ConfigError
from raftd.common.limits import CERTIFICATE_WARNING_DAYS
from raftd.common.system.files import provide_path
from raftd.server.config import Tls
from raftd.server.pki.authority import REPLACE_AUTHORITY
from raftd.server.pki.handshake import (
    EXPIRED,
    REVOKED,
    describe_verify_error,
    find_handshake_problem,
    find_issuers,
)
from raftd.server.pki.identity import RemoteCertificate, find_uris
from raftd.server.pki.pem import read_certificates, read_crls, read_private_key
from raftd.server.pki.revocations import CertificateId, Revocations, identify
from raftd.server.pki.uris import find_node, find_user, is_node, node_uri

_PEM = serialization.Encoding.PEM
#: Ciphers for TLS 1.2 with forward secrecy and authenticated encryption, as in TLS 1.3.
_CIPHERS = "@SECLEVEL=2:ECDHE+AESGCM:ECDHE+CHACHA20"
#: Maximum number of TLS 1.2 sessions that a context remembers. Each takes about 9 KiB.
MAX_SESSIONS = 32

#: A certificate and the authorities above it.
Chain = list[CertificateId]


class _Connection(Protocol):
    """A TLS connection, which is closed when its certificate is revoked."""

    @property
    def connected(self) -> int: ...

    def abortConnection(self) -> None: ...


class Context(ssl.SSLContext):
    """A TLS context. Unlike those of `ssl.create_default_context`, it ignores SSLKEYLOGFILE, and
    verifies certificates in the same way in all versions of Python."""

    #: `Certificates._admit`, which must be called after each handshake with a remote certificate.
    admit: Callable[[_Connection, RemoteCertificate, Chain], str]

    def __init__(self, protocol: int) -> None:
        #: The chains of TLS 1.2 clients, because a resumed session has only the certificate.
        self._chains: dict[CertificateId, Chain] = {}

    def identify_chain(self, connection: ssl.SSLObject, certificate: RemoteCertificate) -> Chain:
        """Return the chain of the remote certificate after a handshake."""
        identity = certificate.id
        if connection.session_reused:
            return self._chains.get(identity, [identity])
        chain = [identity, *(issuer.id for issuer in find_issuers(connection))]
        if connection.version() == "TLSv1.2":
            self._chains[identity] = chain
        return chain


class Certificates:
    """A node's TLS contexts. Raises ConfigError if the files are invalid."""

    #: The earliest expiry time among the certificates and revocation lists.
    expires: datetime
    #: The path of the file that expires first.
    expires_first: str
    #: Whether that file is the authority's, which `raftd tls renew` cannot extend.
    is_authority_first: bool
    #: Whether this node's certificate or its authority is revoked. Other nodes then refuse it.
    is_revoked: bool
    #: The names of the authorities whose certificates are refused for lack of a revocation list.
    authorities_without_list: list[str]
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
        self._has_reload_failed = False
        self._next_warning = datetime.now(UTC)
        #: The certificates of connected clients and peers, by `SecureTransport`.
        self._peers: WeakKeyDictionary[_Connection, Chain] = WeakKeyDictionary()
        #: The connections of clients, by the expiry time and the name of their certificate.
        self._clients: dict[tuple[datetime, str], WeakSet[_Connection]] = {}

    def check(self) -> None:
        """Reload changed files, and log a warning once a day if a certificate is revoked or expires
        soon. Call this every `CERTIFICATE_CHECK_S` seconds."""
        self.reload()
        self._forget_sessions(limit=1)
        self._clients = {key: found for key, found in self._clients.items() if found}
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
            renew = "renew it (see `raftd docs security renew`)"
            self._log.warn(
                "{file} expires at {expires}; {remedy}",
                file=self.expires_first,
                expires=f"{self.expires:%Y-%m-%d %H:%M} UTC",
                remedy=REPLACE_AUTHORITY if self.is_authority_first else renew,
            )

    @property
    def remaining_s(self) -> float:
        """Seconds until the first certificate or revocation list expires."""
        return (self.expires - datetime.now(UTC)).total_seconds()

    @property
    def revoked_count(self) -> int:
        """Number of certificates in the revocation lists."""
        return len(self._revocations)

    def find_expiring(self) -> list[tuple[str | None, float]]:
        """Return the name and the remaining seconds of each certificate that expires soon.

        The name is None for this node's files, which come first. The certificates of connected
        clients follow, starting with the earliest expiry.
        """
        now = datetime.now(UTC)
        limit = now + timedelta(days=CERTIFICATE_WARNING_DAYS)
        found: list[tuple[datetime, str | None]] = [(self.expires, None)] * (self.expires < limit)
        for key in sorted(key for key in self._clients if key[0] < limit):
            if any(transport.connected for transport in self._clients[key]):
                found.append(key)
        return [(name, (expires - now).total_seconds()) for expires, name in found]

    def reload(self, is_forced: bool = False) -> None:
        """Load the files if they have changed or `is_forced` is true. If they are invalid, keep the
        current certificates, and try again at the next call: a certificate may become valid."""
        file_stats = self._stat_files()
        has_changed = is_forced or file_stats != self._file_stats
        if not (has_changed or self._has_reload_failed):
            return
        self._file_stats = file_stats
        try:
            self._load(must_work=not self.find_problem(self))
        except ConfigError as error:
            if has_changed:
                self._log.error(
                    "cannot load the changed certificates, still using the old ones: {error}",
                    error=error,
                )
            self._has_reload_failed = True
            return
        self._has_reload_failed = False
        self._log.info(
            "loaded new certificates, valid until {expires}", expires=f"{self.expires:%Y-%m-%d}"
        )
        self._close_revoked()

    def find_problem(self, peer: Certificates) -> str:
        """Return the reason why this node cannot connect to `peer`, which can be itself, or ""."""
        return find_handshake_problem(self._dial_context, peer._peer_context)

    def _close_revoked(self) -> None:
        """Close connections whose certificates have been revoked since the handshake."""
        revoked = [
            transport
            for transport, chain in self._peers.items()
            if self._revocations.includes_any(chain) and transport.connected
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

    def _load(self, must_work: bool = False) -> None:
        """Load the files. With `must_work`, they must also pass a handshake with themselves."""
        try:
            self._read_all(must_work)
        except ConfigError:
            raise
        except Exception as error:  # OpenSSL and cryptography have no common base exception
            raise ConfigError(f"{self._files.certificate}: invalid certificate: {error}") from None

    def _read_all(self, must_work: bool) -> None:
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

        # The key is encrypted in case `provide_path` writes it to a disk.
        password = os.urandom(32).hex().encode()
        encryption = serialization.BestAvailableEncryption(password)
        sent = [leaf, *(intermediates or _find_root(leaf, authorities))]
        identity = [certificate.public_bytes(_PEM) for certificate in sent]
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
            # `ssl` accepts only paths, and the original files may have changed since their check.
            with provide_path(b"".join(identity)) as path:
                new.load_cert_chain(path, password=password)
            with provide_path(b"".join(trusted)) as path:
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
        issuers = {certificate.issuer for certificate in (leaf, *intermediates)}
        chain = [leaf, *intermediates, *(ca for ca in authorities if ca.subject in issuers)]
        is_revoked = revocations.includes_any(map(identify, chain))
        peer, dial = context(True, True), context(False, True)
        # A list must take effect even if it revokes this node.
        if must_work and not is_revoked and (problem := find_handshake_problem(dial, peer)):
            raise ConfigError(f"{files.certificate}: {problem}")
        contexts = peer, dial, context(True, files.verify_clients)
        unlisted = _find_authorities_without_list(authorities, intermediates, revoked)
        # Assign the attributes last, so that an error leaves the previous certificates in use.
        self._peer_context, self._dial_context, self._client_context = contexts
        self._create_context = context
        self._revocations, self.is_revoked = revocations, is_revoked
        self.authorities_without_list = unlisted
        self.expires, path = min(expirations)
        # A certificate that was renewed near the end of its authority expires together with it.
        self.is_authority_first = (self.expires, files.ca) in expirations
        self.expires_first = files.ca if self.is_authority_first else path

    def _admit(self, transport: _Connection, certificate: RemoteCertificate, chain: Chain) -> str:
        """Track a connection whose certificate OpenSSL has accepted, or return why it is refused.

        OpenSSL does not know about revoked keys or lists loaded during the handshake, and does not
        verify the certificate of a resumed session. It can check intermediate authorities, but then
        requires a list from every authority above them.
        """
        if self._revocations.includes_any(chain):
            return describe_verify_error(REVOKED)
        if certificate.expires < datetime.now(UTC):
            return describe_verify_error(EXPIRED)
        self._peers[transport] = chain
        if find_node(self._cluster, certificate.uris) is None:
            name = find_user(self._cluster, certificate.uris) or certificate.common_name
            self._clients.setdefault((certificate.expires, name), WeakSet()).add(transport)
        return ""


def _find_root(
    leaf: x509.Certificate, authorities: list[x509.Certificate]
) -> list[x509.Certificate]:
    """Return the root that has issued `leaf` in a list, or no certificate if that is unclear.

    If a certificate is loaded without a chain, OpenSSL builds and verifies one in each handshake.
    """
    found = [ca for ca in authorities if ca.subject == leaf.issuer]
    return found if len(found) == 1 and found[0].issuer == leaf.issuer != leaf.subject else []


def _find_authorities_without_list(
    authorities: list[x509.Certificate],
    intermediates: list[x509.Certificate],
    lists: list[x509.CertificateRevocationList],
) -> list[str]:
    """Return the names of the authorities that need a list. If there are lists, every authority
    needs one, unless it issues certificates through an intermediate authority."""
    exempt = {crl.issuer for crl in lists}
    exempt |= {ca.issuer for ca in (*authorities, *intermediates) if ca.issuer != ca.subject}
    return [ca.subject.rfc4514_string() for ca in authorities if lists and ca.subject not in exempt]


def _read_protected_key(path: str) -> PrivateKeyTypes:
    key, status = read_private_key(path), os.stat(path)
    # As in PostgreSQL, root can share a key with a group. Kubernetes mounts secrets this way.
    if status.st_mode & (0o037 if status.st_uid == 0 else 0o077):
        command = _format_protection(shlex.quote(path), status)
        raise ConfigError(f"{path}: other users can read or write this key: run {command}")
    return key


def _format_protection(path: str, status: os.stat_result) -> str:
    """Return the shell command that protects a key, and keeps it readable for the node."""
    user = os.geteuid() if hasattr(os, "geteuid") else 0
    is_shared_by_root = status.st_uid == 0 and status.st_gid != 0
    if is_shared_by_root and (user == 0 or status.st_gid in (os.getegid(), *os.getgroups())):
        return f"chmod 640 {path}"
    if user in (0, status.st_uid):
        return f"chmod 600 {path}"
    return f"chown {user} {path} && chmod 600 {path}"
