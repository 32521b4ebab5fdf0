"""How a node joins a cluster.

`manual_join.py` implements `--join`. The other modules provide the connections, DNS lookups and
timers for automatic membership, whose decisions are in `raftd/node/auto_membership`.
"""
