"""A worker's support for other software, which has no cost in programs that do not use it.

`django_support.py` sets up Django and replaces its unsafe connections. `tracker.py` is the hook
through which `raftd.sentry` observes the jobs. `health.py` answers the probes of Kubernetes.
`transactions.py` defers puts until Django has committed.
"""
