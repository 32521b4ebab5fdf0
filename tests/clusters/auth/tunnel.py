"""A tunnel for one connection, like stunnel: it accepts plain text and connects with TLS.

`python -m tests.clusters.auth.tunnel PORT CA CERTIFICATE KEY` prints the port on which it listens,
and ends at the end of standard input.
"""

import select
import socket
import sys

from raftd.protocol.connection.tls import TlsFiles, tunnel


def main() -> None:
    port, *files = sys.argv[1:]
    with socket.create_server(("127.0.0.1", 0)) as server:
        print(server.getsockname()[1], flush=True)
        client, _ = server.accept()
    node = tunnel(("127.0.0.1", int(port)), 10, TlsFiles(*files))
    while True:
        for ready in select.select([client, node, sys.stdin], [], [])[0]:
            if ready is sys.stdin:
                return
            data = ready.recv(1 << 16)
            (node if ready is client else client).sendall(data)


if __name__ == "__main__":
    main()
