"""Support for tests of applications, and real nodes on this machine.

This package is also the pytest plugin that provides the fixture `raftd_url`.

A local cluster consists of unmodified node processes on loopback, with their configuration, data
and logs in one directory. Its owner controls the nodes with signals and observes them through their
listeners, as an operator would. Nothing is simulated, so runs are not reproducible; `raftd/sim/`
provides reproducible runs.

Invariants:

- Ports are reserved before the nodes start, so several clusters can run at the same time.
- A cluster that is used as a context manager kills its nodes on exit.
- A request without a reply is recorded as unknown, because it may have taken effect.

Read `local_cluster.py` first. `node_stats.py` queries a node, `secure_cluster.py` adds TLS, and
`workload.py` provides producers and workers. `plugin.py` and `scratch_node.py` implement the
fixture.
"""

pytest_plugins = ["raftd.testing.plugin"]
