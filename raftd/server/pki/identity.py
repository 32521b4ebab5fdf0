"""The fields of a certificate that identify its owner."""

from functools import cached_property, lru_cache

from cryptography import x509

from raftd.server.pki.revocations import identify
from raftd.server.pki.uris import find_user

#: Maximum number of remote certificates that stay parsed. Each takes a few KiB.
MAX_PARSED = 256


class RemoteCertificate:
    """The fields of a certificate that OpenSSL has verified. Connections share the object."""

    def __init__(self, certificate: x509.Certificate) -> None:
        self._certificate = certificate
        self.id = identify(certificate)
        self.expires = certificate.not_valid_after_utc

    @cached_property
    def uris(self) -> list[str]:
        return find_uris(self._certificate)

    @cached_property
    def common_name(self) -> str:
        return find_common_name(self._certificate)


@lru_cache(MAX_PARSED)
def parse_remote(der: bytes) -> RemoteCertificate:
    """Parse a certificate. Raises ValueError or InvalidVersion if it is malformed.

    Only the fields are cached. Each connection must still check expiry and revocation.
    """
    return RemoteCertificate(x509.load_der_x509_certificate(der))


def find_uris(certificate: x509.Certificate) -> list[str]:
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound, ValueError:
        return []
    return names.get_values_for_type(x509.UniformResourceIdentifier)


def find_common_name(certificate: x509.Certificate) -> str:
    """Return the common name of the certificate, or "" if it has none."""
    names = certificate.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)
    return str(names[0].value) if names else ""


def find_certified_user(cluster: str, certificate: x509.Certificate) -> str:
    """Return the user that a client's certificate names: in a URI, or else as its common name."""
    return find_user(cluster, find_uris(certificate)) or find_common_name(certificate)
