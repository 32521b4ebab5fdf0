"""A PostgreSQL client that uses a table as a queue, with prepared statements and SKIP LOCKED.

A put, a reserve and a delete each commit before the next step begins. Statements that are sent
together share a transaction, because a connection can have only one commit in progress. One
statement reserves all jobs that are requested together, and another deletes them.
"""

import struct
from collections import deque

from raftd.common.errors import LoadError
from raftd.lab.bench.loaders.connection import LoadConnection, unexpected_reply
from raftd.protocol.connection.tls import TlsFiles

USER = "bench"
_PROTOCOL_VERSION = 3 << 16
_SSL_REQUEST = 1234 << 16 | 5679
_HEADER = struct.Struct(">cI")
_BINARY_FORMAT = struct.pack(">HH", 1, 1)
#: Offset of the first value in a DataRow message, after the column count and the value's length.
_FIRST_VALUE = 6
#: The length and the value of a job's ID in a DataRow message. An array has the same format.
_ID = slice(2, _FIRST_VALUE + 8)
#: The header of an array: dimensions, flags, type of the elements, length and first index.
_ARRAY = struct.Struct(">5I")
_BIGINT = 20

SCHEMA = """
    CREATE TABLE "{tube}" (id bigserial PRIMARY KEY, deadline timestamptz, body bytea NOT NULL);
    CREATE INDEX ON "{tube}" (id) WHERE deadline IS NULL
"""
_STATEMENTS = {
    b"put": 'INSERT INTO "{tube}" (body) VALUES ($1)',
    b"reserve": """
        UPDATE "{tube}" SET deadline = now() + interval '1 hour' WHERE id = ANY(ARRAY(
            SELECT id FROM "{tube}" WHERE deadline IS NULL
            ORDER BY id LIMIT $1 FOR UPDATE SKIP LOCKED
        )) RETURNING id, body
    """,
    b"delete": 'DELETE FROM "{tube}" WHERE id = ANY($1)',
}


def _message(kind: bytes, payload: bytes = b"") -> bytes:
    return kind + (len(payload) + 4).to_bytes(4) + payload


_EXECUTE = _message(b"E", bytes(5))  # the unnamed portal, without a row limit
_SYNC = _message(b"S")  # commits


def _execute(statement: bytes, *values: bytes) -> bytes:
    """Encode the Bind and Execute messages for a prepared statement."""
    parameters = len(values).to_bytes(2) + b"".join(len(v).to_bytes(4) + v for v in values)
    bind = b"\0%b\0" % statement + _BINARY_FORMAT + parameters + _BINARY_FORMAT
    return _message(b"B", bind) + _EXECUTE


class PostgresqlConnection(LoadConnection):
    """A connection that uses the table `tube`. If `tube` is empty, only `query` is supported."""

    def __init__(
        self, address: tuple[str, int], tube: str, body: bytes, tls: TlsFiles | None = None
    ) -> None:
        super().__init__(address, tube, body, tls)
        self._put = _execute(b"put", body)
        self._buffer = b""
        #: Number of jobs in each reserve and delete that awaits its reply, oldest first.
        self._counts: deque[int] = deque()
        self._uncommitted: list[tuple[bytes, bytes]] = []
        startup = b"user\0%b\0database\0postgres\0\0" % USER.encode()
        self._request(_message(b"", _PROTOCOL_VERSION.to_bytes(4) + startup))
        if tube:
            for name, sql in _STATEMENTS.items():
                parse = b"%b\0%b\0\0\0" % (name, sql.format(tube=tube).encode())
                self._request(_message(b"P", parse) + _SYNC)

    def _negotiate_tls(self) -> None:
        self.socket.sendall(_message(b"", _SSL_REQUEST.to_bytes(4)))
        if (reply := self._read()) != b"S":
            raise unexpected_reply(reply)

    def query(self, sql: str) -> list[bytes]:
        """Run SQL that returns at most one column, and return the values as text."""
        messages = self._request(_message(b"Q", sql.encode() + b"\0"))
        return [payload[_FIRST_VALUE:] for kind, payload in messages if kind == b"D"]

    def _request(self, data: bytes) -> list[tuple[bytes, bytes]]:
        self.socket.sendall(data)
        while not (messages := self._read_committed()):
            pass
        return messages

    def put(self, count: int) -> None:
        self.socket.sendall(self._put * count + _SYNC)

    def reserve(self, count: int) -> None:
        self.socket.sendall(self._encode_reserve(count) + _SYNC)

    def _encode_reserve(self, count: int) -> bytes:
        self._counts.append(count)
        return _execute(b"reserve", count.to_bytes(8))

    def _encode_delete(self, ids: list[bytes]) -> bytes:
        self._counts.append(len(ids))
        return _execute(b"delete", _ARRAY.pack(1, 0, _BIGINT, len(ids), 1) + b"".join(ids))

    def receive(self) -> None:
        ids = []
        missing = 0
        for kind, payload in self._read_committed():
            if kind == b"D":  # DataRow
                ids.append(payload[_ID])
            elif payload == b"INSERT 0 1\0":
                self.puts_done += 1
            elif payload.startswith(b"UPDATE "):
                missing += self._counts.popleft() - int(payload[7:-1])
            elif payload.startswith(b"DELETE "):
                if (count := self._counts.popleft()) != int(payload[7:-1]):
                    raise LoadError("a reserved job no longer exists")
                self.deletes_done += count
        out = self._encode_delete(ids) if ids else b""
        if missing:  # too few jobs were ready, and SQL cannot wait for a row
            out += self._encode_reserve(missing)
        if out:
            self.socket.sendall(out + _SYNC)

    def _read_committed(self) -> list[tuple[bytes, bytes]]:
        """Read from the socket once. Return (type, payload) pairs for committed transactions."""
        buffer = self._buffer + self._read()
        committed = []
        start = 0
        while len(buffer) - start >= _HEADER.size:
            kind, size = _HEADER.unpack_from(buffer, start)
            end = start + 1 + size
            if end > len(buffer):
                break
            payload = buffer[start + _HEADER.size : end]
            self._uncommitted.append((kind, payload))
            if kind == b"Z":  # ReadyForQuery
                committed += self._uncommitted
                self._uncommitted.clear()
            elif kind == b"E":  # ErrorResponse
                fields = {field[:1]: field[1:] for field in payload.split(b"\0")}
                raise LoadError(f"PostgreSQL: {fields[b'M'].decode(errors='replace')}")
            start = end
        self._buffer = buffer[start:]
        return committed
