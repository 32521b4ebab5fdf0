"""Durable storage for a node: the log, the vote file, snapshots and body files.

The newest snapshot and the log entries that follow it are enough to rebuild a node's state. The
vote file identifies the node, holds its term and vote, and records which snapshot must exist and
how far the log must reach. Recovery can therefore distinguish data that was deleted on purpose, or
never written, from data that was lost.

A crash can occur between any two system calls. Writes are ordered so that every intermediate state
is recoverable, and recovery repairs only the end of the log and the copies of the vote file. Any
other damaged segment or snapshot is recorded in `Store.new_damage`, for the node to replace.

Invariants:

- Log writes run one at a time, in order. A callback runs only after its data is durable.
- A term is durable before any entry of that term is written.
- The log is append-only. A later entry with the same index supersedes an earlier one.
- A segment is purged only after a durable snapshot has replaced it and the vote file no longer
  requires it.
- Recovery checks all files before it changes any. Damage prevents startup if it has destroyed an
  entry that is known to have been durable, and that no other file has. The content of body files is
  checked when it is read.
- A failed write to the log or the vote file is never retried: the process exits (R17).

Read `filesystem.py` and `disk_worker.py` for the interfaces to disks and threads. Continue with the
four kinds of files: `segment_format.py` and `log.py`, `vote.py`, `snapshots.py` and `bodies.py`.
`incoming_snapshot.py` receives the leader's snapshot. `store.py` orders the writes. At startup,
`log_damage.py` and `recovered_log.py` find the usable part of the log, `directory_owner.py` checks
the files against the configuration, and `consistency.py` against each other. `file_check.py` serves
scrubs, `inspect.py` the offline tools, and `slot_directories.py` automatic membership.
"""
