"""Code that the brokers for Celery, Dramatiq and Taskiq share.

Each broker maps a queue to a tube and a message to a job, and deletes the job when the task is
acknowledged. Read `support.py` for the common helpers, then `follow_ups.py`, which keeps a task's
job if a message that the task published was not stored. `reports.py` tells the cluster how a task
has ended. The result backends are built on `result_store.py` and `result_links.py`. `batches.py`
lets several calls share a round trip, and `put_batch.py` the messages of a group. `kombu_errors.py`
has the errors that Celery receives in an outage.
"""
