"""Certificates: issuing, reading and revoking them."""
