"""The servers that `raftd bench` runs on loopback, one module per system."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path

from raftd.bench.secure import SecureCluster
from raftd.bench.servers.base import Server
from raftd.bench.servers.beanstalkd import BeanstalkdServer
from raftd.bench.servers.nats import NatsServer
from raftd.bench.servers.rabbitmq import RabbitmqServer
from raftd.bench.servers.raftd import RaftdServer

#: Servers to compare with raftd, keyed by command-line name.
COMPARISON_SERVERS: dict[str, Callable[[Path | None], Server]] = {
    "raftd-tls": partial(RaftdServer, create_cluster=SecureCluster),
    "raftd-http": partial(RaftdServer, protocol="http"),
    "nats": NatsServer,
    "rabbitmq": RabbitmqServer,
    "beanstalkd": BeanstalkdServer,
}
