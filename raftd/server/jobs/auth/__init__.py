"""Replicated users, permission checks and the audit log.

Users are part of the state, so all nodes accept or reject a command identically, according to the
permissions at its log index (I34). Read `users.py` for the state, `grants.py` for the matching of
tubes, `permissions.py` for the checks that handlers call, and then `quotas.py` and `audit.py`.
"""
