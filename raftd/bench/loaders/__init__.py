"""Load generator clients, one module per protocol.

They all use raw sockets and similar code, so results reflect the servers, not client libraries.
"""
