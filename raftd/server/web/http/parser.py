"""The parser of an HTTP request: llhttp, with limits on the sizes of its parts."""

from httptools import HttpParserError, HttpParserUpgrade, HttpRequestParser

from raftd.server.web.http.problems import Rejected

#: The maximum size in bytes of the target and the headers, and of the framing between two chunks.
MAX_HEAD_BYTES = 16 << 10
MAX_HEADERS = 100

_FRAMING_HEADERS = (b"content-length", b"transfer-encoding")
_VERSIONS = {"1.0": b"HTTP/1.0", "1.1": b"HTTP/1.1"}


class _Parts:
    """The parts of a request, as llhttp passes them to the methods and attributes `on_…`."""

    __slots__ = ("body", "fields", "has_head", "is_complete", "on_body", "on_url", "target")

    def __init__(self) -> None:
        self.target, self.body = bytearray(), bytearray()
        self.on_url, self.on_body = self.target.extend, self.body.extend
        self.fields: list[tuple[bytes, bytes]] = []
        self.has_head = self.is_complete = False

    def on_message_begin(self) -> None:
        if self.is_complete:
            raise EOFError  # only an exception stops llhttp before a pipelined request

    def on_header(self, name: bytes, value: bytes) -> None:
        if not self.has_head:  # trailers are ignored
            self.fields.append((name.lower(), value))

    def on_headers_complete(self) -> None:
        self.has_head = True

    def on_message_complete(self) -> None:
        self.is_complete = True


class RequestParser:
    """One request, which `feed` receives in pieces. Its body can have `max_body_bytes`."""

    def __init__(self, max_body_bytes: int) -> None:
        self._parts = parts = _Parts()
        self._llhttp = HttpRequestParser(parts)
        self._max_body_bytes = max_body_bytes
        self._unparsed_bytes = 0  # received since the body last grew
        self.method = self.version = b""
        self.target, self.body = parts.target, parts.body
        #: The first value of each header by its name in lowercase, or None until all have arrived.
        self.headers: dict[bytes, bytes] | None = None
        self._has_excess = False  # whether other data has followed the request

    def feed(self, data: bytes) -> bool:
        """Parse more data, and return whether the request is complete. Raises Rejected."""
        parts, body_bytes = self._parts, len(self.body)
        try:
            self._llhttp.feed_data(data)
        except HttpParserUpgrade as upgrade:
            self._decline_upgrade()
            return self.feed(data[upgrade.args[0] :])
        except HttpParserError as error:
            if not parts.is_complete:
                raise _invalid(str(error)) from None
            self._has_excess = True
        if self.headers is None and parts.has_head:
            self._read_head()
        elif len(self.body) > body_bytes:
            self._unparsed_bytes = 0
        elif not parts.is_complete:
            self._unparsed_bytes += len(data)
            _check_head_size(self._unparsed_bytes)
        self._check_body_size(len(self.body))
        return parts.is_complete

    def _read_head(self) -> None:
        fields, size_bytes = self._parts.fields, len(self.target)
        self.headers = headers = dict(reversed(fields))
        self.method = self._llhttp.get_method()
        self.version = _VERSIONS.get(self._llhttp.get_http_version(), b"")
        self._unparsed_bytes = 0
        for name, value in fields:
            size_bytes += len(name) + len(value)
        _check_head_size(size_bytes)
        if not self.version:
            raise _invalid("the version must be 1.0 or 1.1")
        if len(fields) > MAX_HEADERS:
            raise _invalid(f"more than {MAX_HEADERS} headers")
        if headers.get(b"transfer-encoding", b"chunked").lower().strip() != b"chunked":
            raise _invalid("Transfer-Encoding must be chunked")
        # `int` would reject a value with thousands of leading zeros.
        self._check_body_size(float(headers.get(b"content-length", 0)))

    @property
    def expects_continue(self) -> bool:
        """Whether the client waits for the status 100 before it sends the body."""
        expectation = self.headers.get(b"expect", b"") if self.headers else b""
        return self.version == b"HTTP/1.1" and expectation.lower() == b"100-continue"

    @property
    def is_persistent(self) -> bool:
        """Whether the connection can serve another request. A pipelined request is not served."""
        assert self.headers is not None
        closes = b"close" in self.headers.get(b"connection", b"").lower()
        return self.version == b"HTTP/1.1" and not closes and not self._has_excess

    @property
    def has_valid_host(self) -> bool:
        """Whether the request has one Host header, or needs none."""
        assert self.headers is not None
        fields = self._parts.fields
        if b"host" not in self.headers:
            return self.version == b"HTTP/1.0"
        return len(fields) == len(self.headers) or sum(name == b"host" for name, _ in fields) == 1

    def _decline_upgrade(self) -> None:
        """Continue with the body of a request that offers another protocol, such as HTTP/2.

        llhttp leaves that body to the other protocol, so a new parser receives only its framing.
        """
        self._read_head()
        parts, target_bytes = self._parts, len(self.target)
        framing = (b"%b: %b\r\n" % field for field in parts.fields if field[0] in _FRAMING_HEADERS)
        parts.is_complete = False
        self._llhttp = HttpRequestParser(parts)
        self.feed(b"POST / HTTP/1.1\r\n%b\r\n" % b"".join(framing))
        del self.target[target_bytes:]

    def _check_body_size(self, size_bytes: float) -> None:
        if size_bytes > self._max_body_bytes:
            raise Rejected("too-large", f"the body is larger than {self._max_body_bytes} bytes")


def _invalid(reason: str) -> Rejected:
    return Rejected("bad-request", f"invalid HTTP request: {reason}")


def _check_head_size(size_bytes: int) -> None:
    if size_bytes > MAX_HEAD_BYTES:
        raise Rejected("bad-request", "request line or header too long")
