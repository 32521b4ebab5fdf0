"""The process of a node: its options, its assembly and its signals.

The lower packages receive their clocks, disks and connections as arguments. This package creates
the real ones and combines them with a node in a tree of Twisted services. The root of the tree
lasts as long as the process. Its main child is the node's service or, with automatic membership, a
service that first obtains an id. `raftd serve` and `twistd raftd` both build the tree through
`raftd/server/tap.py`.

Invariants:

- The reactor uses monotonic time, so changing the wall clock does not affect timers.
- Startup does not wait for a leader, so nodes can be started in any order.
- A graceful shutdown has time limits. It shortens the outage, but durability does not depend on it:
  acknowledged data is already on disk.
- After a fatal error, the process exits immediately, without a graceful shutdown (R17, R35).

Read `options.py`, then `process.py` for the root service, and `service.py` for the node's service.
`private_names.py` checks before all of this that the installed Twisted is compatible.
"""
