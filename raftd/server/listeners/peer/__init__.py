"""Connections between nodes.

Delivery is not guaranteed: a message can be lost with its connection. The node is notified when a
connection is opened or lost, and Raft and the gateway then resend the missing data.

Read `protocol.py` for one connection, then `dialler.py`, which opens and reopens connections.
"""
