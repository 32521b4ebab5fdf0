"""Password and token hashing."""

import hashlib
import re
import secrets

from raftd.common.limits import DIGEST_BYTES, SALT_BYTES

#: scrypt parameters (RFC 7914): 128 MiB and about 0.4 s for each password.
_N = 1 << 17
_R = 8
_P = 1
_MEMORY_BYTES = 192 << 20
#: Maximum length of a password in bytes. It limits the input to scrypt.
MAX_PASSWORD_BYTES = 1_024

#: The token prefix, which lets secret scanners detect leaked tokens.
TOKEN_PREFIX = "raftd-"
_TOKEN_BYTES = 32
#: Matches a token. An uppercase letter is required, so that long host names do not match.
_TOKEN = re.compile(TOKEN_PREFIX + r"(?=[\w-]{0,42}[A-Z])[\w-]{43}", re.ASCII)


def new_salt() -> bytes:
    return secrets.token_bytes(SALT_BYTES)


def hash_password(password: str, salt: bytes) -> bytes:
    """Return the stored hash of a password. This is slow: do not call it in the reactor thread."""
    return hashlib.scrypt(
        password.encode(), salt=salt, n=_N, r=_R, p=_P, maxmem=_MEMORY_BYTES, dklen=DIGEST_BYTES
    )


def new_token() -> str:
    """Return a random token made of characters that the line protocol accepts."""
    return TOKEN_PREFIX + secrets.token_urlsafe(_TOKEN_BYTES)


def hash_token(token: str) -> bytes:
    """Return the stored hash of a token. A fast hash is sufficient, because tokens are random."""
    return hashlib.sha256(token.encode()).digest()


def redact_tokens(text: str) -> str:
    """Redact tokens, which users may enter in place of a name by mistake."""
    return _TOKEN.sub(f"{TOKEN_PREFIX}[redacted]", text)
