"""Benchmarks and failure tests with real raftd processes on loopback.

| module | contents |
|---|---|
| `throughput.py` | throughput of the servers in `servers/` |
| `measurement.py` | one round against one server |
| `host.py` | the Python build and the disk |
| `processes.py` | server processes and their resource usage |
| `loaders/generator.py`, `loaders/` | load generators |
| `background.py` | background load during a measurement |
| `rounds.py`, `report.py` | results |
| `layers.py` | CPU time of each layer |
| `failover.py` | outage after a leader failure |
| `evaluation.py` | sequential requests for several cluster sizes |
| `capacity.py` | cost of large queues |
| `entries.py` | log entries that are slowest to apply |
| `client.py` | comparison of the client protocol with the line protocol |
| `worker.py` | throughput of one Python worker |
| `chaos/run.py`, `chaos/proxy.py` | faults, and the proxy that injects them |
| `chaos/raw_clients.py`, `*workload.py` | clients whose results are recorded and checked |
| `testing/local_cluster.py` | nodes on this machine |
"""
