"""A client for raftd's HTTP API that sends JSON over a persistent connection."""

import re
from collections import deque

import msgspec

from raftd.common.addresses import format_address
from raftd.lab.bench.loaders.connection import LoadConnection, unexpected_reply
from raftd.protocol.connection.tls import TlsFiles

_CONTENT_LENGTH = re.compile(rb"\r\ncontent-length: *(\d+)", re.IGNORECASE)
_RESERVE_TIMEOUT_S = 30


class HttpConnection(LoadConnection):
    """A connection that puts, reserves or deletes one job per request.

    The API does not support pipelining, so each request is queued until the previous one completes.
    """

    def __init__(
        self, address: tuple[str, int], tube: str, body: bytes, tls: TlsFiles | None = None
    ) -> None:
        super().__init__(address, tube, body, tls)
        self._buffer = b""
        self._requests: deque[bytes] = deque()  # only the first has been sent
        self._host = format_address(*address).encode()
        self._put = self._encode_post(
            f"/v1/tubes/{tube}/jobs", {"body": body.decode(), "ttr_s": 3600}
        )
        self._reserve = self._encode_post(
            "/v1/reserve", {"tubes": [tube], "timeout_s": _RESERVE_TIMEOUT_S}
        )

    def _encode_post(self, path: str, fields: object) -> bytes:
        body = msgspec.json.encode(fields)
        return (
            b"POST %b HTTP/1.1\r\nHost: %b\r\nContent-Type: application/json\r\n"
            b"Content-Length: %d\r\n\r\n%b" % (path.encode(), self._host, len(body), body)
        )

    def put(self, count: int) -> None:
        self._send(self._put, count)

    def reserve(self, count: int) -> None:
        self._send(self._reserve, count)

    def _send(self, request: bytes, count: int = 1) -> None:
        if not self._requests:
            self.socket.sendall(request)
        self._requests.extend([request] * count)

    def receive(self) -> None:
        self._buffer += self._read()
        head, separator, body = self._buffer.partition(b"\r\n\r\n")
        length = _CONTENT_LENGTH.search(head)
        if not separator or (length and len(body) < int(length[1])):
            return
        self._buffer = b""
        self._response_received(head.split(b" ", 2)[1], body)
        self._requests.popleft()
        if self._requests:
            self.socket.sendall(self._requests[0])

    def _response_received(self, status: bytes, body: bytes) -> None:
        if status == b"201":
            self.puts_done += 1
        elif status == b"204":
            self.deletes_done += 1
        elif status != b"200":
            raise unexpected_reply(status + b" " + body)
        elif jobs := msgspec.json.decode(body)["jobs"]:
            self._send(
                b"DELETE /v1/jobs/%d?token=%d HTTP/1.1\r\nHost: %b\r\n\r\n"
                % (jobs[0]["id"], jobs[0]["token"], self._host)
            )
        else:  # the reserve timed out
            self.reserve(1)
