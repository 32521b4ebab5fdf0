"""Moving jobs with `raftd import` and `raftd export` (docs/operating/moving.md).

An import can be killed at any time, so it must know exactly which jobs the cluster has stored. It
keeps this knowledge in the cluster, as a job: the checkpoint. The import reserves the checkpoint
and deletes it with successors, which are a batch of jobs and the next checkpoint. Unlike an
idempotency key or a unique key, the checkpoint outlasts both an hour and the imported jobs.

Invariants:

- A batch and the checkpoint that describes it are stored in one operation, or neither is stored.
- Only the holder of the checkpoint can store a batch. A late request of a killed import fails.
- A job is deleted from beanstalkd only after the cluster has stored it.
- A delayed or buried job of beanstalkd is never reserved, because a kill would make it ready.

Read the files in this order:

1. `file_format.py`: the lines of a file, without I/O.
2. `checkpoint.py`: the storing of batches.
3. `file_export.py` and `file_import.py`: writing and reading a file.
4. `beanstalkd.py` and `beanstalkd_import.py`: the connection to beanstalkd, and moving its jobs.
5. `tally.py`: the counts and warnings for the user.
"""
