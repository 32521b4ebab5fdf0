"""Commands for users, tokens, grants, the audit log and certificates (docs/security.md)."""
