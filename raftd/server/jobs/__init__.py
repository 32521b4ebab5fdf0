"""The queue as a deterministic state machine.

The state is a function of the committed log. Applying an entry changes the state and returns
replies, each addressed to a session on some node. Any node can compute any reply, and each node
delivers its own. Anything that can affect a reply is therefore replicated, including sessions,
waiting reserves, timers, users and settings. Time is the timestamp of the current entry: a timer
fires when an entry at or after its deadline is applied.

Invariants (`docs/reference/rules.md` has the full list):

- The same entries produce the same state and replies on every node, including a node that started
  from a snapshot (I11, I12). A change to the effect of an entry needs a new rule (`levels/`).
- Between entries, each job is ready, delayed, reserved or buried, and the counters match the jobs
  (I17, I24). A transition removes a job from one state before it adds the job to the next.
- A job has at most one reservation, and each reservation has a new, higher token (I19).
- A gateway's batches take effect once each, in order (I15).
- The work per entry is bounded. The remainder is part of the state, and later entries resume it.
- An invalid command is rejected with a reply. An exception would stop every node at the same entry.

Read the files in this order:

1. `model/` and `state.py`: the data.
2. `machine.py` and `work_budget.py`: how an entry is applied, and how its work is limited.
3. `handlers/`, `placement.py` and `reservations.py`: the transitions of a job, or of a run.
4. `capacity/`, `sessions/`, `policies/`, `tracking/`, `workflows/` and `auth/`: the limits and the
   features.
5. `queries.py`, `snapshot/` and `containers/`: reads, snapshots and data structures.
6. `levels/`: how older feature levels differ. Until then, read each `queue.rules.NAME` as true.
"""
