"""raftd: a replicated job queue that is compatible with beanstalkd.

Every change to the queue is an entry in a log that Raft replicates. Each node applies the same
entries to its own copy of the queue, so a client can use any node.

Programs use `tasks/`, `client/`, `work/`, `testing/`, `sentry.py` or one of the brokers (`kombu/`,
`celery/`, `django/`, `dramatiq.py`, `taskiq.py`). The other packages are internal: read `protocol/`
for the contents of the log, `raft/` for its replication, and `server/` for a node. `cli/` is the
`raftd` command, `lab/` tests the whole, and `common/` has utilities.

PYTEST_DONT_REWRITE: without this marker, pytest warns if the package of a plugin is imported before
pytest starts, as this package is in any program that creates a Celery application.
"""

__version__ = "0.9.0"
