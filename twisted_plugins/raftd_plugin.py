"""Registers raftd with twistd without importing it."""

from twisted.application.service import ServiceMaker

raftd = ServiceMaker(
    "raftd",
    "raftd.server.tap",
    "A replicated job queue that speaks the beanstalkd protocol.",
    "raftd",
)
