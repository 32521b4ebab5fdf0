"""The listeners and connections of a node, and its adapters for the operating system.

This package connects `raftd/server/node/` to sockets, threads and processes, using Twisted. A
listener decodes and validates requests, submits commands and reads to the node, and encodes the
replies. It never changes the queue itself, so all protocols share the same semantics.

Clients and Raft share one reactor thread. Much of this package therefore exists to keep slow,
numerous or misbehaving clients from delaying heartbeats.

Invariants:

- The node is called only from the reactor thread. Slow work, such as hashing a password or writing
  a snapshot, runs in another thread or process.
- Each client connection has limits on its pending requests and unsent replies. At a limit, the node
  stops reading from it.
- The unsent replies of all clients share a memory budget. Above it, the slowest are disconnected.
- All clients share a time budget per reactor iteration, and new clients get what connected ones
  leave. Peer connections are exempt.
- With TLS, no data reaches a protocol before the handshake is complete.
- A peer's messages reach the node only after its hello has been accepted.

Read the files in this order:

1. `context.py`, `connection.py`, `client_limits.py` and `reply_budget.py`: the state and behavior
   that the client listeners share.
2. `line.py`, `native/` and `peer/`: the line, client and peer listeners.
3. `network.py`, `tls/` and `auth/`: ports, encryption and authentication.
4. `stats.py`, `health.py`, `event_reporter.py`, `observation_service.py` and `attention/`:
   information for operators.
5. `membership/` and `runtime/`: joining a cluster, and the operating system.
"""
