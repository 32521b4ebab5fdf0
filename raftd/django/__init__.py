"""A backend for Django's tasks, and a management command that runs them.

    INSTALLED_APPS = [..., "raftd.django"]
    TASKS = {"default": {"BACKEND": "raftd.django.RaftdBackend"}}

A queue is a tube, and a task is a job. The worker is `raftd work` with the handler `run_task`, so
the tube's policy controls retries, dead letters and time limits. The role `django` cannot set a
policy, so the worker has defaults for retries.

The state of a task is not stored separately, so it cannot disagree with the queue. While the job
exists, its body and its failed attempts describe the task. When the task succeeds, the worker
deletes the job with a result that contains the same description and the return value.

Read `api.py`, which selects Django's implementation of tasks, and `task.py` for the options of a
task. `task_results.py` defines the stored data, which `backend.py` and `worker.py` write and read.
`deferred_result.py` stands for a task that waits for its transaction to commit.
"""

from raftd.client.brokers.versions import check_imports

with check_imports("django"):
    from raftd.django.backend import RaftdBackend
    from raftd.django.task import RaftdTask, RaftdTaskContext
    from raftd.django.worker import run_task

__all__ = ["RaftdBackend", "RaftdTask", "RaftdTaskContext", "run_task"]
