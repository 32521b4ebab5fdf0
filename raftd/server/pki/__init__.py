"""Certificates: issuing, reading and revoking them.

A cluster trusts the certificate authorities in its configuration. A node's certificate names the
cluster and the node in a URI, so a node proves its identity to its peers independently of its
address. The package has two users: `raftd tls` issues and revokes certificates, and a running node
loads and verifies them. The connections themselves are in `raftd/server/listeners/tls`.

Invariants:

- A private key is written to a file that only its owner can read.
- A node does not start with invalid files. It keeps its certificates if new files are invalid, or
  fail a handshake that the current files pass.
- Certificates and revocation lists can be replaced without a restart.

Read `pem.py` for the files, `uris.py` and `identity.py` for identities, `authority.py` for issuing,
`revocations.py` for the matching of revoked certificates, `handshake.py` for verification, and
`certificate_loader.py` for TLS contexts.
"""
