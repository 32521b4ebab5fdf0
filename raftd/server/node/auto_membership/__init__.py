"""Automatic membership: how a cluster assigns node ids (docs/internals/decisions.md).

A machine runs in a *slot* of the configuration. Without data, it is a *newcomer*: it asks the other
slots for an id until a member admits it, or until it can bootstrap a new cluster.

This package performs no I/O. Its objects are polled periodically, and reach other slots and DNS
through an interface that `raftd/server/listeners/membership/` and the simulator implement.

Read `join_requests.py` for that interface, then `newcomer.py` and `id_assignment.py` for the two
sides of the exchange. `scale_down.py` removes members whose machines no longer exist.
"""
