"""Commands for users, tokens, grants, the audit log and certificates.

See docs/users.md and docs/security.md.
"""
