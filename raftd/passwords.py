"""Hashes of passwords and tokens."""

from __future__ import annotations

import hashlib
import re
import secrets

from raftd.limits import DIGEST_BYTES, SALT_BYTES

#: Parameters of scrypt (RFC 7914): 128 MiB and about 0.4 s for each password.
_N = 1 << 17
_R = 8
_P = 1
_MEMORY_BYTES = 192 << 20
#: Maximum length of a password in bytes. It limits the input of scrypt.
PASSWORD_BYTES = 1_024

#: Prefix of tokens. It allows secret scanners to detect tokens that were published by mistake.
TOKEN_PREFIX = "raftd-"
_TOKEN_BYTES = 32
#: A token in a text. It must have a capital letter, so that long host names do not match.
_TOKEN = re.compile(TOKEN_PREFIX + r"(?=[\w-]{0,42}[A-Z])[\w-]{43}", re.ASCII)


def new_salt() -> bytes:
    return secrets.token_bytes(SALT_BYTES)


def hash_password(password: str, salt: bytes) -> bytes:
    """Return the stored hash of a password. This is slow: do not call it in the reactor thread."""
    return hashlib.scrypt(
        password.encode(), salt=salt, n=_N, r=_R, p=_P, maxmem=_MEMORY_BYTES, dklen=DIGEST_BYTES
    )


def new_token() -> str:
    """Return a random token. It has only characters that the line protocol accepts."""
    return TOKEN_PREFIX + secrets.token_urlsafe(_TOKEN_BYTES)


def hash_token(token: str) -> bytes:
    """Return the stored hash of a token. A fast hash is sufficient, because tokens are random."""
    return hashlib.sha256(token.encode()).digest()


def redact_tokens(text: str) -> str:
    """Return the text without tokens, which users can enter in place of a name by mistake."""
    return _TOKEN.sub(f"{TOKEN_PREFIX}[redacted]", text)
