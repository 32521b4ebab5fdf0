"""TLS for the load generator, which is the same for all protocols."""

import socket
import ssl
from functools import cache

from raftd.protocol.connection.tls import TlsFiles

#: Maximum size of the data in a TLS record.
_RECORD_BYTES = 16 << 10

_get_context = cache(TlsFiles.context)


class TlsSocket:
    """A blocking TLS connection that makes the same system calls as a plain socket.

    `ssl.SSLSocket` returns one record per call and needs two system calls for it, which would
    penalize servers that send small records. The constructor performs the handshake.
    """

    def __init__(self, plain: socket.socket, files: TlsFiles) -> None:
        self._plain = plain
        self.fileno, self.getsockname = plain.fileno, plain.getsockname
        self.settimeout, self.close = plain.settimeout, plain.close
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = _get_context(files).wrap_bio(
            self._incoming, self._outgoing, server_hostname=plain.getpeername()[0]
        )
        while not self._continue_handshake():
            if data := plain.recv(_RECORD_BYTES):
                self._incoming.write(data)
            else:
                self._incoming.write_eof()

    def _continue_handshake(self) -> bool:
        """Return whether the handshake is complete. Raises OSError."""
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            return False
        finally:
            self._plain.sendall(self._outgoing.read())
        return True

    def sendall(self, data: bytes) -> None:
        self._tls.write(data)
        self._plain.sendall(self._outgoing.read())

    def recv(self, size: int) -> bytes:
        """Wait for data, and return the contents of all complete records, or b"" at the end."""
        incoming = self._incoming
        data = b""
        while not data and (encrypted := self._plain.recv(size)):
            incoming.write(encrypted)
            try:
                while incoming.pending and (record := self._tls.read(_RECORD_BYTES)):
                    data += record
            except ssl.SSLWantReadError:
                pass  # the rest is an incomplete record or a session ticket
        return data
