"""A TCP relay that makes a node appear faulty to one client, without affecting the others."""

import socket
import threading
import time
from contextlib import suppress


def _shut_down(*sockets):
    for each in sockets:
        with suppress(OSError):
            each.shutdown(socket.SHUT_RDWR)


class FaultRelay:
    """A relay to `targets`, one for each connection. The last target serves all further ones.

    The target None accepts a connection and never replies.
    """

    def __init__(self, *targets, address=("127.0.0.1", 0)):
        self._targets = list(targets)
        self._listener = socket.create_server(address)
        self.address = self._listener.getsockname()
        #: Whether new connections are closed at once.
        self.is_refusing = False
        #: Whether the data of each side is discarded. The other side does not see it close either.
        self.drops_requests = self.drops_replies = False
        #: The times at which connections have arrived.
        self.arrivals_s = []
        #: The number of forwarded connections that have ended.
        self.ended = 0
        self._sockets = []
        self._threads = []
        self._start(self._accept)

    def freeze(self):
        self.drops_requests = self.drops_replies = True

    def disconnect(self):
        """Close all connections, and forward the next ones normally."""
        _shut_down(*self._sockets)
        self.drops_requests = self.drops_replies = False

    def close(self):
        _shut_down(self._listener)
        self._threads[0].join()
        self.disconnect()
        for thread in self._threads:
            thread.join()
        for each in (self._listener, *self._sockets):
            each.close()

    def _start(self, function, *arguments):
        self._threads.append(thread := threading.Thread(target=function, args=arguments))
        thread.start()

    def _accept(self):
        with suppress(OSError):  # the listener was shut down
            while True:
                client, _ = self._listener.accept()
                self.arrivals_s.append(time.monotonic())
                if self.is_refusing:
                    client.close()
                    continue
                self._sockets.append(client)
                target = self._targets.pop(0) if self._targets[1:] else self._targets[0]
                if target is not None:
                    self._connect(client, target)

    def _connect(self, client, target):
        try:
            node = socket.create_connection(target)
        except OSError:
            _shut_down(client)
            return
        self._sockets.append(node)
        self._start(self._forward, client, node, True)
        self._start(self._forward, node, client, False)

    def _forward(self, source, sink, is_from_client):
        def is_dropping():
            return self.drops_requests if is_from_client else self.drops_replies

        with suppress(OSError):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(1 << 16):
                if not is_dropping():
                    sink.sendall(data)
        self.ended += is_from_client
        if not is_dropping():
            _shut_down(sink)
