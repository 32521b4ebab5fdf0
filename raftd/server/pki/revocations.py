"""Revocation of certificates by serial number and by key."""

import hashlib
from collections.abc import Iterable
from typing import NamedTuple

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.types import PublicKeyTypes
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

try:
    #: The CRL entry extension that contains the `key_hash` of the revoked certificate. All
    #: certificates with this key are revoked, including earlier and later ones, because a renewed
    #: certificate may reuse a stolen key.
    KEY_HASH = x509.ObjectIdentifier("2.25.231334653074918533759245277220032054866")
except ValueError:  # clients work with older versions, so the package does not require this one
    raise ImportError(
        "a node with TLS and the commands for certificates need cryptography 44 or later; run "
        "`pip install 'cryptography>=44'`, or install raftd in an environment of its own"
    ) from None
_KEY_HASH_TAG = b"\x04\x20"  # an OCTET STRING of 32 bytes


class CertificateId(NamedTuple):
    """The fields that identify a certificate in a revocation list. `issuer` is DER-encoded."""

    issuer: bytes
    serial: int
    key_hash: bytes


def identify(certificate: x509.Certificate) -> CertificateId:
    try:
        digest = key_hash(certificate.public_key())
    except ValueError, UnsupportedAlgorithm:
        digest = b""
    return CertificateId(certificate.issuer.public_bytes(), certificate.serial_number, digest)


def key_hash(key: PublicKeyTypes) -> bytes:
    """Return the SHA-256 digest of a public key."""
    return hashlib.sha256(
        key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    ).digest()


def key_hash_extension(key: PublicKeyTypes) -> x509.UnrecognizedExtension:
    """Return the `KEY_HASH` extension for a certificate's CRL entry."""
    return x509.UnrecognizedExtension(KEY_HASH, _KEY_HASH_TAG + key_hash(key))


class Revocations:
    """The certificates in revocation lists, and all other certificates with the same keys."""

    def __init__(self, lists: Iterable[x509.CertificateRevocationList]) -> None:
        self._serials: set[tuple[bytes, int]] = set()
        self._key_hashes: set[bytes] = set()
        for crl in lists:
            issuer = crl.issuer.public_bytes()
            for entry in crl:
                self._serials.add((issuer, entry.serial_number))
                try:
                    found = entry.extensions.get_extension_for_oid(KEY_HASH).value
                except x509.ExtensionNotFound, ValueError:
                    continue  # the entry was not created by raftd
                if isinstance(found, x509.UnrecognizedExtension):
                    self._key_hashes.add(found.value.removeprefix(_KEY_HASH_TAG))

    def __len__(self) -> int:
        return len(self._serials)

    def __contains__(self, certificate: CertificateId) -> bool:
        issuer, serial, digest = certificate
        return digest in self._key_hashes or (issuer, serial) in self._serials

    def includes_any(self, certificates: Iterable[CertificateId]) -> bool:
        """Return whether any of the certificates has been revoked."""
        return any(certificate in self for certificate in certificates)

    def includes_key(self, key: PublicKeyTypes) -> bool:
        """Return whether a certificate with this key has been revoked."""
        return key_hash(key) in self._key_hashes
