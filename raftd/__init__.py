"""raftd: a replicated job queue that is compatible with beanstalkd.

Every change to the queue is an entry in a log that Raft replicates. Each node applies the same
entries to its own copy of the queue, so a client can use any node.

Read `schema/` for the contents of the log, `jobs/` for their effects, `raft/` and `storage/` for
replication and durability, and `node/` for the loop that combines them. `wire/`, `server/`, `web/`
and `daemon/` make a node into a server. Programs use `client/`, `work/` or one of the brokers
(`kombu`, `celery`, `django`, `dramatiq.py`, `taskiq.py`).

PYTEST_DONT_REWRITE: without this marker, pytest warns if the package of a plugin is imported before
pytest starts, as this package is in any program that creates a Celery application.
"""

__version__ = "0.8.0"
