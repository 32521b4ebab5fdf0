"""The enforcement of tube policies (docs/reference/job-behavior.md).

A policy is consulted when a job is put, reserved, failed or finished, and when a timer fires, so a
change also affects existing jobs. The exception is a job's time to live, which is fixed when the
job enters the tube. The per-job data that policies need is stored outside the job, so jobs that do
not need it use no extra memory.

Functions that move, requeue or dead-letter a job expect the caller to have dequeued it.

Read `failures.py`, `retries.py`, `overflow_and_dead_letters.py` and `job_expiry.py` first, and then
`records.py` for the per-job data. Each other module has one rule. The limits on concurrency and
rate are applied in `raftd/server/jobs/reservations.py`.
"""
