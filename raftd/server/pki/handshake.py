"""The verification of certificates in a TLS handshake: its chain, its errors, and a trial run."""

import ssl
from typing import Any

from raftd.server.pki.identity import RemoteCertificate, parse_remote

EXPIRED = 10
REVOKED = 23
_UNKNOWN_ISSUER = (
    "the certificate is not signed by an authority in `ca`, or its file lacks an intermediate "
    "certificate"
)
#: Messages for OpenSSL verification errors.
_REASONS = {
    3: "no revocation list found for the issuing CA",
    8: "the revocation list has an invalid signature",
    9: "the certificate is not yet valid",
    EXPIRED: "the certificate has expired",
    11: "the revocation list is not yet valid",
    12: "the revocation list has expired",
    18: "the certificate is self-signed",
    **dict.fromkeys((2, 19, 20, 21), _UNKNOWN_ISSUER),
    REVOKED: "the certificate has been revoked",
    26: "the certificate's extended key usage does not allow this purpose",
}


def describe_verify_error(number: int) -> str:
    """Return the message for an OpenSSL verification error."""
    return _REASONS.get(number, f"X.509 error {number}")


def find_issuers(connection: Any) -> list[RemoteCertificate]:
    """Return the authorities with which an `ssl.SSLObject` has verified the remote certificate.

    A resumed session has none. Raises ValueError or InvalidVersion if a certificate is malformed.
    """
    return [parse_remote(each) for each in connection.get_verified_chain()[1:]]


def find_handshake_problem(client: ssl.SSLContext, server: ssl.SSLContext) -> str:
    """Perform a handshake in memory. Return the reason why it fails, or ""."""
    to_client, to_server = ssl.MemoryBIO(), ssl.MemoryBIO()
    pending = [
        client.wrap_bio(to_client, to_server),
        server.wrap_bio(to_server, to_client, server_side=True),
    ]
    while pending:
        side = pending.pop(0)
        try:
            side.do_handshake()
        except ssl.SSLWantReadError:
            pending.append(side)
        except ssl.SSLCertVerificationError as error:
            return describe_verify_error(error.verify_code)
        except ssl.SSLError as error:
            return str(error)
    return ""
