"""Authentication of connections, and permission checks for reads.

A listener converts a client's credentials into a login, which the state machine verifies when it
applies a command. Reads do not pass through the log, so their permissions are checked here.

Read `authentication.py`, then `password_queue.py` and `login_failures.py`, which limit the cost and
the rate of login attempts, and finally `read_permissions.py`. `refusals.py` explains a refusal.
"""
