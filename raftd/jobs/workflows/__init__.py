"""Groups, turns, and jobs that wait for other jobs (docs/workflows.md).

Their counters and indexes change in the same entry as the job, and are stored in separate
tables, so they add nothing to the size of other jobs.

The functions here never dispatch a job, because they run in the middle of other transitions. They
set a timer or list the tube in `Workflows.unblocked`, and the end of the entry does the rest.

Read `raftd/jobs/model/group_data.py` and `tables.py` first, then `turns.py`, `groups.py` and
`parents_and_replacements.py`. The operations are in `raftd/jobs/handlers/puts.py`,
`raftd/jobs/handlers/unique_puts.py`, `raftd/jobs/handlers/successors.py` and
`raftd/jobs/handlers/parent_closing.py`.
"""
