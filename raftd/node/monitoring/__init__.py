"""Observations of a node about itself, its peers and its jobs.

This data is local and held in memory. It is not replicated, and it never affects the queue.

For jobs, read `job_events.py`, `job_counts.py` and then `series.py`. The other modules are
independent: `catch_up.py`, `peer_status.py`, `member_events.py` and `settings_drift.py`.
"""
