"""The I/O of the blocking, asyncio and Twisted clients.

A driver provides the core with a connection and a timer. Decisions about retries and timeouts of
requests remain in the core, so the three clients behave alike. Only this package knows about the
client's lock, its I/O thread, and its state after a fork or at the exit of the process.

- `base.py`: the base class of the drivers, which renews the session after a fork. Read it first.
- `thread.py`, `mailbox.py`: the blocking client, `Client.shared`, and the exit.
- `loop.py`, then `asyncio.py` or `twisted.py`: the clients in an event loop.
- `handles.py`: the base classes of jobs and subscriptions, and the outcome of `with job:`.
- `resolver.py` and `search.py`: the lookups of host names, and of a node that knows a leader.
"""
