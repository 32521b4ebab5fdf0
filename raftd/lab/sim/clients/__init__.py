"""Simulated clients.

The plan determines when a client acts. Each client records its requests and replies, which are
later checked against the committed log. Read `line.py` for connection sessions, `session.py` for
client sessions, and then `users.py` for their credentials.
"""
