"""The procedures by which a node joins a cluster.

A node needs an id and a list of members before it can start. `manual_join.py` implements `--join`,
where the operator chooses the id.

With automatic membership, the cluster chooses the id. The decisions are in
`raftd/server/node/auto_membership/`, and this package provides their I/O. Read
`join_connections.py` for connections and DNS lookups, then `newcomer_service.py` and
`member_service.py`, which run before and after the node has an id.
"""
