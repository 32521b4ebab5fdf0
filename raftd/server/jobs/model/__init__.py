"""The data structures of the queue: jobs, tubes, groups and sessions.

Queues are `SortedPages` of jobs or plain tuples. Jobs are not tracked by the garbage collector,
so they must not stay in a reference cycle (`raftd/server/listeners/runtime/garbage_collector.py`).

Read `job.py`, `tube.py` and `session.py`, then `group_data.py`, `policy_record.py` and
`job_events.py`. A tube refers to its jobs and waiters through protocols, because their modules
import `tube.py`.
"""
