"""Backups, and the verification and recovery of data directories.

A backup is a snapshot followed by its body files. A running node serves its own; for a stopped
node, the log is replayed into a new snapshot. Restoring a backup and recovering from the loss of a
majority end in the same way: the state becomes the first snapshot of a new cluster with one member.

Invariants:

- A backup or a new data directory gets its final name only after it is durable and verified.
- A job is left out only if no intact copy of its body is found, and never without a warning.
- A backup contains no job that is not in its state (`raftd/server/node/snapshots/dead_space.py`).
- Rotation never removes the newest complete backup.
- A new cluster has a new id, so nodes of the old cluster cannot join it. If the clock is correct,
  its job ids and tokens exceed all that the old cluster has issued.
- Body files are streamed, so the memory use does not grow with their size.

Nothing here parses options or prints. Callers pass `warn` and `progress`, and handle exceptions.

Read the files in this order:

1. `backup_file.py` and `encryption.py`: the format.
2. `create.py`: writing a backup, with `served_backup.py` for a running cluster, `rotation.py` for
   older backups and `disk_space.py` for a node on the same file system.
3. `restore.py` and `new_directory.py`: creating a cluster from a backup.
4. `data_directory.py`, `log_replay.py` and `directory_state.py`: the state of a stopped node.
5. `damaged_bodies.py`, `saved_state.py` and `scratch_files.py`: saving a state with damaged bodies.
6. `verify.py` and `recover.py`: checking and repairing a data directory.
"""
