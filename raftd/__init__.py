"""raftd: a replicated job queue that is compatible with beanstalkd."""

__version__ = "0.3.0"
