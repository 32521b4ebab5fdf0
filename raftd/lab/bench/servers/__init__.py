"""The servers that `raftd bench` runs on loopback, one module per system.

Each module starts and stops its system behind a common interface, so one measurement works for all
systems. Read `base.py` for that interface, then `raftd.py`. `processes.py` runs the processes,
and `slow_disk.py` delays their fsyncs.
"""

from collections.abc import Callable
from functools import partial
from pathlib import Path

from raftd.lab.bench.servers.base import Server
from raftd.lab.bench.servers.beanstalkd import BeanstalkdServer
from raftd.lab.bench.servers.nats import NatsServer
from raftd.lab.bench.servers.postgresql import PostgresqlServer
from raftd.lab.bench.servers.production import ProductionServer
from raftd.lab.bench.servers.rabbitmq import RabbitmqServer
from raftd.lab.bench.servers.raftd import RaftdServer
from raftd.lab.bench.servers.redis import RedisServer
from raftd.lab.secure_cluster import SecureCluster

#: Servers to compare with raftd, keyed by command-line name.
COMPARISON_SERVERS: dict[str, Callable[[Path | None], Server]] = {
    "raftd-production": ProductionServer,
    "raftd-tls": partial(RaftdServer, create_cluster=SecureCluster),
    "raftd-http": partial(RaftdServer, protocol="http", worker_protocol="http"),
    "raftd-line": partial(RaftdServer, worker_protocol="beanstalkd"),
    "nats-fsync": partial(NatsServer, fsync=True),
    "rabbitmq": RabbitmqServer,
    "postgresql-standby": partial(PostgresqlServer, standby=True),
    "nats-fsync-tls": partial(NatsServer, fsync=True, use_tls=True),
    "rabbitmq-tls": partial(RabbitmqServer, use_tls=True),
    "postgresql-standby-tls": partial(PostgresqlServer, standby=True, use_tls=True),
    "redis-wait": partial(RedisServer, replica=True),
    "nats": NatsServer,
    "postgresql": PostgresqlServer,
    "redis": RedisServer,
    "beanstalkd": BeanstalkdServer,
}
