"""The status line and headers of a reply."""

from collections.abc import Mapping
from functools import lru_cache
from http import HTTPStatus
from time import time

from twisted.web.http import NO_BODY_CODES, datetimeToString

#: Headers sent with every reply. They prevent browsers from running scripts, framing replies and
#: exposing them to other sites.
_SECURITY_HEADERS = {
    "Cache-Control": "no-store",
    "Content-Security-Policy": (
        "default-src 'none'; frame-ancestors 'none'; base-uri 'none'; form-action 'none'"
    ),
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}


def encode_head(
    version: bytes, status: int, kind: str, length: int | None, headers: Mapping[str, str]
) -> bytes:
    """Return the status line and headers of a reply whose body has the media type `kind`.

    `length` is the size of the body, or None for a stream. `headers` override the default headers.
    """
    head = _encode_cached(status, kind, int(time()), *headers.items())
    if length is None or status in NO_BODY_CODES:
        return b"%b %b\r\n" % (version, head)
    return b"%b %bContent-Length: %d\r\n\r\n" % (version, head, length)


@lru_cache(maxsize=32)
def _encode_cached(status: int, kind: str, now_s: int, *headers: tuple[str, str]) -> bytes:
    fields = {} if status in NO_BODY_CODES else {"Content-Type": kind}
    fields |= {"Date": datetimeToString(now_s).decode(), **_SECURITY_HEADERS, **dict(headers)}
    # A line break in a value would start another header.
    lines = [f"{name}: {' '.join(value.splitlines())}\r\n" for name, value in fields.items()]
    return f"{status} {HTTPStatus(status).phrase}\r\n{''.join(lines)}".encode()
