"""The connection of a program to the client listener of a node.

The Python clients, the `raftd` command and a node that joins a cluster all connect in the same way.
This is the only part of `raftd/protocol/` that uses files and sockets.

Read the files in this order:

1. `url.py` and `url_parameters.py`: the addresses and the settings in a URL.
2. `credentials.py` and `tls.py`: the files that these settings name.
3. `lookup.py`: the IP addresses of a host.
4. `admin.py`: a blocking connection without a session, for one request at a time.
"""
