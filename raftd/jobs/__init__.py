"""The queue's replicated state machine. It is deterministic and performs no I/O.

The same log entries produce the same state and the same replies on every node, byte for byte.
`schema/commands.py` defines the input, `schema/replies.py` the output, `handlers/transitions.py`
the transitions, `model.py` the data structures, and `queries.py` the reads.
"""
