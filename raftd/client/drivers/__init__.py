"""The I/O of the blocking, asyncio and Twisted clients.

A driver provides the core with a connection and a timer. Decisions about retries and timeouts of
requests remain in the core, so the three clients behave alike. No other part of the client knows
about locks, the I/O thread, forks or the exit of the process.

Read `base.py` first. Continue with `thread.py`, `mailbox.py` and `polling.py` for the blocking
client, or with `loop.py` and then `asyncio.py` or `twisted.py`. `resolver.py` looks up host names.
`handles.py` has the methods of jobs and subscriptions that do not wait.
"""
