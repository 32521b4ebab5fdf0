"""The HTTP listener: the `/v1` API, the dashboard, events, metrics and probes.

Each request is parsed, authenticated, and then offered to a fixed sequence of handlers until one
accepts it. A handler that uses the queue is a client of the local node, like a connection to any
other listener: it submits requests through the gateway and awaits the replies.

HTTP clients have no lasting session. After a reserve has been answered, the reservation token alone
identifies the reservation, so the next request can use any connection and any node.

Invariants:

- Handlers never change the queue directly. Every change is an entry in the log.
- A request that waits for the cluster has a deadline.
- The types of a `/v1` route both validate its requests and generate its OpenAPI description.
- The dashboard has no privileges beyond those of its user.
- Handlers run in the reactor thread, so long computations are divided across iterations.

Read the files in this order:

1. `application.py`: the sequence of handlers.
2. `http/` and `auth/`: the processing that all requests share.
3. `v1/`: the API. `topics.py` is a separate, smaller API.
4. `events.py`, `metrics.py`, `probes.py` and `dashboard/`: monitoring.
"""
