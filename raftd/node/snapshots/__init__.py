"""The decisions to take, install and retain snapshots.

A snapshot bounds the size of the log and the duration of a restart. Each node decides for itself
when to take one, and continues to serve clients while it is written.

Read `compaction.py` first. It consults `disk_space.py`, `idle.py`, `backups.py` and
`damaged_files.py`, each of which provides a reason to take a snapshot early.
"""
