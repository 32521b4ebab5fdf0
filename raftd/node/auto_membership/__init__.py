"""Automatic membership: the decisions by which a cluster assigns node ids (docs/decisions.md).

A machine runs in a *slot* of the configuration. Without data, it is a `newcomer`: it asks the other
slots for an id until a member admits it, or until it can bootstrap a new cluster. `manager` is the
members' side of that exchange, and `scale_down` removes members whose machines no longer exist.

This package performs no I/O. Its objects are polled periodically, and reach other slots and DNS
through `requests.SlotNetwork`. `raftd/server/membership` and the simulator implement that
interface.
"""
