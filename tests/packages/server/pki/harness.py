"""Certificates that other authorities issue, but `raftd tls` does not."""

from cryptography import x509
from cryptography.hazmat.primitives import hashes

from raftd.server.pki.authority import CertifiedKey, new_authority


def reissue(signed, issuer, *replacements, start=None):
    """Return the certificate signed by `issuer`, with other extensions or another start time."""
    old = signed.certificate
    builder = x509.CertificateBuilder(
        issuer.certificate.subject,
        old.subject,
        old.public_key(),
        x509.random_serial_number(),
        start or old.not_valid_before_utc,
        old.not_valid_after_utc,
    )
    new = {value.oid: value for value in replacements}
    for extension in old.extensions:
        builder = builder.add_extension(new.get(extension.oid, extension.value), extension.critical)
    return CertifiedKey(builder.sign(issuer.key, hashes.SHA256()), signed.key)


def new_hierarchy():
    """Return a root authority and an intermediate authority."""
    root = new_authority("root", 400)
    root = reissue(root, root, x509.BasicConstraints(ca=True, path_length=None))
    return root, reissue(new_authority("intermediate", 400), root)


def append(path, data):
    path.write_bytes(path.read_bytes() + data)
