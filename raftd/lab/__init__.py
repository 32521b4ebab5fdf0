"""The tools that test and measure raftd. No node, client or worker imports them.

- `sim/` runs a whole cluster in one process, with simulated time, disks and network. A seed
  reproduces a run. `sim_runner.py` runs many seeds (`raftd sim`).
- `chaos/` injects faults into real node processes, and checks what their clients saw
  (`raftd chaos`).
- `bench/` measures raftd and other queues (`raftd bench`).

`chaos/` and `bench/` run only on Linux. They start their nodes with `raftd.testing.local_cluster`,
which the pytest plugin also uses. `secure_cluster.py` adds TLS and a user to such a cluster, and
`workload.py` provides simple producers and workers.
"""
