"""Raft consensus without I/O.

A node is a state machine whose inputs are messages, ticks, proposals and completed writes. An input
only changes memory and queues effects. The caller collects the effects in batches, carries them
out, and reports when a write is durable. Raft does not wait for the disk in the meantime, so it
distinguishes between the entries that it has and the entries that would survive a crash. It does
not interpret entries, except for configurations.

Invariants (`docs/reference/rules.md` has the full list):

- The term never decreases, and a node votes for at most one candidate per term (I2, I9).
- A vote is sent, and an entry is acknowledged, only after it is durable (I8). A leader sends
  entries before its own write completes, but counts its own copy only afterward.
- The applied index never exceeds the commit index, which never exceeds the last index. A committed
  entry is never truncated (R10).
- A configuration takes effect when it is appended, and at most one is uncommitted (R24).
- Timestamps never decrease along the log. The safety of elections, commits and reads does not
  depend on clocks (R22).

Read the files in this order:

1. `messages.py` and `ready.py`: the input, the output and the caller's obligations.
2. `state.py`, `log.py` and `disk.py`: the state that all roles share.
3. `core.py`, which dispatches each input to `election.py`, `follower.py` or `leader.py`.
4. `replication.py`, `progress.py` and `quorum.py`: how an entry is committed.
5. `membership.py`, `membership_changes.py`, `leadership_transfer.py` and `admin_results.py`:
   changes of members and leaders.
6. `logtime.py`: the replicated clock.
"""
