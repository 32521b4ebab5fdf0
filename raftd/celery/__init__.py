"""Celery's result backend, and the parts of its worker that must know about raftd.

    app = Celery("shop")
    raftd.celery.configure(app, "raftd://a,b,c:11301")

Celery finds the backend through an entry point. Importing this package connects the signal
handlers. The transport in `raftd.kombu` also imports it, and works without the backend.

Read the files in this order:

1. `signals.py`: keeps a task's job if a message or result of the task was not stored.
2. `acknowledgements.py`: finishes a task's job before the pool starts the next task.
3. `pools.py`: makes sure that the worker learns the outcome of each task that has run.
4. `backend.py`: stores results in a `ResultStore`.
5. `chords.py`: records the finished members of a chord, and sends its callback.
6. `endings.py`: finds the results that never arrive if a job is dead, cancelled or expired.
7. `scheduled.py`: lists the delayed tasks for `inspect scheduled`.
8. `reports.py`: reports the outcome of each task to the cluster.
9. `read_ahead.py`: checks the earlier tasks of a workflow in batches, and tolerates outages.
10. `mingle.py`: lets a starting worker ask the others for the revoked tasks.
11. `expiry.py`: skips the prefetched tasks whose time to live has elapsed.
12. `invalid.py`: buries the messages that a worker cannot read.
13. `settings.py`: applies the recommended settings, and warns of settings that can lose tasks.
14. `groups.py`: sends the tasks of a group without waiting for each commit.
"""

from __future__ import annotations

from importlib import import_module

from raftd.client.brokers.versions import check_imports

with check_imports("celery"):
    import_module("raftd.celery.groups")
    import_module("raftd.celery.signals")
    from raftd.celery.settings import configure

__all__ = ["configure"]
