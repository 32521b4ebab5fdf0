"""The listener of the client protocol.

After a handshake, a client sends numbered requests and matches the replies by number. A request is
an operation, which goes through the log, a read, or an administrative request.

Read `hello.py` for the handshake and `protocol.py` for the dispatch, then `operations.py`,
`reads.py` and `admin.py` for the three kinds of requests. The other modules have the larger reads.
"""
