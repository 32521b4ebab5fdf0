"""Raft consensus without I/O: it receives messages and ticks, and returns batches of effects.

`ready.py` defines the contract with the caller, and `messages.py` defines the Raft messages.
"""
