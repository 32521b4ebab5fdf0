"""Durable storage for a node: the log, the vote file and snapshots.

`filesystem.py` defines the interface to disks, and `records.py` the format of log segments, without
I/O. `log.py`, `vote.py` and `snapshots.py` read and write the files. `store.py` manages the whole
data directory, with its lock, repairs and group commit. `recovery.py` checks it at startup.
"""
