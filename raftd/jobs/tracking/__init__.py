"""What the queue knows about a job besides its body and state. Since feature level 8.

Most jobs have no such data, so it is kept in tables beside the jobs, and costs them no memory.

Read `tables.py` first. `attempts.py` applies time limits, cancellations and the history of failures
to reservations, and `endings.py` remembers how recent jobs ended, for clients that wait for them.
`search.py` finds jobs by their content.
"""
