"""Celery's result backend, and the parts of its worker that must know about raftd.

    app = Celery("shop")
    raftd.celery.configure(app, "raftd://a,b,c:11301")

Celery finds the backend through an entry point. Importing this package connects the signal
handlers. The transport in `raftd.kombu` also imports it, and works without the backend.

Only a worker's main process finishes jobs. The pool runs the tasks, and returns their outcomes.
`raftd/kombu/channel.py` then deletes an acknowledged job, and buries or requeues a rejected one.
`raftd/kombu/messages.py` turns the priority, `eta` and headers of a task into those of its job.

Read the files in this order:

1. `worker.py`: the start of a worker, the receipt of a task, and invalid messages.
2. `settlement.py`: the state of a task, the finishing of its job, and the report of its outcome.
3. `request.py`: each way in which a task ends: time limits, revokes, expiry and lost processes.
4. `follow_ups.py`: keeps the job of a task that has not started, or whose messages are not stored.
5. `pools.py`: makes sure that the worker learns the outcome of each task that has run.
6. `backend.py`: stores results, and waits for them.
7. `early_jobs.py`: lets the next job arrive while a result is being stored.
8. `chords.py`: records the finished members of a chord, and sends its callback.
9. `endings.py`: finds the results that never arrive if a job is dead, cancelled or expired.
10. `groups.py`: sends the tasks of a group, and checks their states, in batches.
11. `remote_control.py`: `inspect scheduled`, and the revoked tasks for a starting worker.
12. `settings.py`: applies the recommended settings, and warns of settings that can lose tasks.
"""

from importlib import import_module

from raftd.client.brokers.versions import check_imports

with check_imports("celery"):
    import_module("raftd.celery.groups")
    import_module("raftd.celery.worker")
    from raftd.celery.settings import configure

__all__ = ["configure"]
