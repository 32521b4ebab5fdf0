"""Headers, time limits, failures, progress and outcomes of jobs.

Most jobs have no such data, so it is stored in separate tables, and adds nothing to their size.

Read `job_details.py` first. `attempts.py` applies time limits, cancellations and the history of
failures to reservations. `departures.py` lists the ways to leave the queue, and remembers how
recent jobs ended, for clients that wait for them. `search.py` finds jobs by their content, among
those that `tube_jobs.py` lists. `error_kinds.py` groups their errors.
"""
