"""Large job bodies on disk, so that the disk limits a backlog and not the memory.

A put needs no additional write to be durable: its body is in the log, and at first in memory. If
large bodies accumulate, the node appends them to a body file and keeps only their locations. The
state machine uses only the length of a body, so each node does this on its own.

Invariants (`docs/reference/rules.md`):

- A snapshot refers only to durable body files. A file is removed only if no snapshot, job or
  pending read refers to it (I43).
- A client receives only a body whose checksum matches, and its replies stay in order (I44).
- Damage costs only the jobs of which no running node has an intact copy (I54, I55).

Read `writer.py` for the way to the disk, and `reader.py` and `held_replies.py` for the way back.
`file_rewrite.py` frees the space in mostly unused files. `scrub.py` looks for damage in files of
all kinds, `fetch_from_peer.py` fetches a body from another node, and `file_repair.py` empties
damaged files. `leader_check.py` protects the last copy on a full follower.
"""
