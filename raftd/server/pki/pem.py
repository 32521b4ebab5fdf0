"""Readers for PEM files. All of them raise ConfigError with the path and the problem."""

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from raftd.common.errors import ConfigError
from raftd.common.textfile import TextFileError, read_bytes

_CRL_HEADER = b"-----BEGIN X509 CRL-----"


def read_certificates(path: str | Path) -> list[x509.Certificate]:
    return _read(path, "PEM certificates", x509.load_pem_x509_certificates)


def read_crls(path: str | Path) -> list[x509.CertificateRevocationList]:
    """Return the revocation lists in a file."""

    def parse(data: bytes) -> list[x509.CertificateRevocationList]:
        return [x509.load_pem_x509_crl(_CRL_HEADER + part) for part in data.split(_CRL_HEADER)[1:]]

    return _read(path, "PEM revocation lists", parse)


def read_private_key(path: str | Path) -> PrivateKeyTypes:
    expected = "a PEM private key without a passphrase"
    return _read(path, expected, lambda data: load_pem_private_key(data, None))


def _read[T](path: str | Path, expected: str, parse: Callable[[bytes], T]) -> T:
    try:
        data = read_bytes(path)
    except OSError as error:
        raise ConfigError(f"{path}: {error.strerror}") from None
    except TextFileError as error:
        raise ConfigError(str(error)) from None
    with suppress(ValueError, TypeError, UnsupportedAlgorithm, x509.InvalidVersion):
        if contents := parse(data):
            return contents
    # UTF-16 is not converted, because clients pass the same files to OpenSSL, which rejects it.
    if "-----BEGIN".encode("utf-16-le") in data:  # matches both byte orders
        raise ConfigError(f"{path}: the file is encoded in UTF-16: save it as UTF-8")
    raise ConfigError(f"{path}: must contain {expected}")
