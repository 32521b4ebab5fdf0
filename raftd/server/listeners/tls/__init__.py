"""TLS for the connections of a node. Only a node that uses TLS imports this package.

Read `transport.py` for one connection, then `listener.py` and `handshake_queue.py` for incoming
connections, and `endpoint.py` for outgoing connections. The certificates are loaded by
`raftd/server/pki`.
"""
