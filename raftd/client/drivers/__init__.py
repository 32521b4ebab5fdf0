"""The I/O of the blocking, asyncio and Twisted clients.

A driver provides the core with a connection and a timer. Decisions about retries and timeouts of
requests remain in the core, so the three clients behave alike. Only this package knows about the
client's lock, its I/O thread, and its state after a fork or at the exit of the process.

Read `base.py` first, which also handles forks and exits. Continue with `thread.py`, `mailbox.py`
and `polling.py` for the blocking client, or with `loop.py` and then `asyncio.py` or `twisted.py`.
`resolver.py` looks up host names. `handles.py` has the methods of jobs and subscriptions that do
not wait.
"""
