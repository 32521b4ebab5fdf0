"""Job groups, the order of ready jobs, and jobs that wait for other jobs.

The guide is docs/applications/workflows.md.

The counters and indexes for these features change in the same log entry as the job. They are stored
in separate tables, so a job that does not use them needs no more memory.

The functions here never hand a job to a worker, because they run in the middle of other state
changes. They set a timer or add the tube to `Workflows.unblocked`, and the jobs are dispatched at
the end of the entry.

Read `raftd/server/jobs/model/group_data.py` and `tables.py` first, then `turns.py`, `groups.py` and
`parents_and_replacements.py`. For steps, read `journals.py` before `suspensions.py`, `stays.py`,
`mailboxes.py`, `step_values.py` and `handled_failures.py`. The operations are in
`raftd/server/jobs/handlers/puts.py`, `raftd/server/jobs/handlers/unique_puts.py`,
`raftd/server/jobs/handlers/successors.py` and `raftd/server/jobs/handlers/parent_closing.py`.
"""
