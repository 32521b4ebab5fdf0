"""The structs that are stored in the log or sent to clients.

The state machine, the listeners and the clients share these types, so this package contains no code
that acts on the queue. A *command* is an element of a gateway's batch. An *operation* names its
tubes or jobs explicitly, and is carried inside a command. Both produce *replies*. New features of
the queue are added as operations.

Commands, operations and replies are encoded as MessagePack arrays that start with a numeric tag.
The definitions are therefore a storage format, which existing logs and older nodes depend on.

Invariants:

- Tags and field positions never change. A new field is appended and has a default.
- Commands reject unknown fields. Operations ignore them, because a newer client may send them.
- A new struct or field declares its feature level, and is not written to the log until the cluster
  has reached that level.
- A request must mean the same on every node and in every replay. Its durations are in milliseconds
  of log time.

Read `operations.py`, `replies.py` and `commands.py`, then `policy.py`, `users.py` and `search.py`
for the structs in requests, and `figures.py` for measurements. `levels.py` determines the level
that a value requires, and converts values for older readers.
"""
