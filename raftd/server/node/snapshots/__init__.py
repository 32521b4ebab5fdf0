"""The decisions to take, install and retain snapshots.

A snapshot bounds the size of the log and the duration of a restart. Each node decides for itself
when to take one, and continues to serve clients while it is written.

Read `compaction.py` first. `timing.py` decides when it takes a snapshot, for which `disk_space.py`,
`backups.py` and `damaged_files.py` provide further reasons. `purge.py` then removes the log.
`transfers.py` sends snapshots and old entries to followers, and installs a leader's snapshot.
`dead_space.py` keeps the bodies of removed jobs out of backups, and `vacuum.py` removes them from
the disk on request.
"""
