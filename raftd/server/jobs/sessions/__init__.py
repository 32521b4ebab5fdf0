"""The replicated sessions of connections and clients, and their waits for jobs.

A session owns reservations and waits. When it ends, its reserved jobs are normally requeued. There
are two kinds. A connection session belongs to a gateway and ends with its connection. A client
session belongs to the cluster, and a client can resume it on any node. Both kinds wait in the same
first-in, first-out queue of a tube.

Read `connections.py` for the first kind, and `clients.py`, `waits.py` and `subscriptions.py` for
the second, with `tube_sets.py` for subscriptions to many tubes. Three files apply to both kinds: in
`runs.py`, a session reserves or completes several jobs together, in `reachability.py`, the leader
cannot reach a session's node, and in `workers.py`, an operator ends a session.
"""
