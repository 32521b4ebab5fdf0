"""The enforcement of tube policies.

A policy is consulted when a job is put, reserved, failed or finished, and when a timer fires. The
per-job data that policies need is stored outside the job, so jobs that do not need it use no extra
memory.

Read `enforcement.py` for size limits, retries, expiry and dead letters, and then `records.py` for
the per-job data. `results.py` retains the results of finished jobs, and `tube_expiry.py` tracks
unused tubes. `defaults.py` applies the default priority and time to run. Rate limits are applied in
`raftd/jobs/reservations.py`.
"""
