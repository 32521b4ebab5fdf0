"""Celery's result backend, and the parts of its worker that must know about raftd.

    app = Celery(broker="raftd://a,b,c:11301", backend="raftd://a,b,c:11301")

Celery finds the backend through an entry point. The backend and the transport in `raftd.kombu` both
import the signal handlers, and each works without the other.

Read the files in this order:

1. `signals.py`: keeps a task's job if a message or result of the task was not stored.
2. `pools.py`: makes sure that the worker acknowledges each task that has run.
3. `backend.py`: stores results in a `ResultStore`.
4. `chords.py`: records the finished members of a chord, and sends its callback.
5. `endings.py`: finds the results that never arrive if a job is dead, cancelled or expired.
6. `scheduled.py`: lists the delayed tasks for `inspect scheduled`.
7. `reports.py`: reports the outcome of each task to the cluster.
8. `read_ahead.py`: reads the states of a group's members in batches.
9. `mingle.py`: lets a starting worker ask the others for the revoked tasks.
10. `expiry.py`: skips the prefetched tasks whose time to live has elapsed.
"""
