"""The formats that nodes and clients share.

Nodes, clients and the `raftd` command all import this package, and it imports none of them. A
client therefore needs no part of the server, and both ends of a connection use one definition of
each message.

Released versions have stored and sent these formats, so a field never moves and never changes its
meaning. A new field is appended, and marked with the feature level that introduces it.

Read the packages in this order:

1. `schema/`: the structs that are stored in the log or sent to clients, and feature levels.
2. `wire/`: the encoding of the line, client and peer protocols.
3. `connection/`: URLs, credentials, TLS, and a blocking connection to a node.
"""
