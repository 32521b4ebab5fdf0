"""Observations of a node about itself, its peers and its jobs.

This data is local and bounded. It is not replicated, and it never affects the queue.

For jobs, read `job_events.py` first. It passes each event to `job_observer.py`, which records it in
`job_counts.py` and `recent_errors.py`. Every five seconds, `observations.py` moves the counts into
`series.py` for the whole queue, and into `tube_samples.py` and `figures.py` for each tube.

`overload.py` computes the restrictions for lack of memory or disk space. `lag.py` decides whether
the node cannot keep up, and `catch_up.py` whether it has caught up after an absence; `readiness.py`
combines the three. `members.py`, `peer_status.py` and `operator_events.py` are independent.
"""
