"""The event loop that a worker shares with its `async def` functions.

Invariant: only the worker ends the loop and its own tasks (`own_tasks.py`). `executor.py` finds the
threads that a function has left running, and `watchdog.py` detects a blocked loop.
"""
