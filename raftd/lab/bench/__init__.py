"""Benchmarks with real server processes on loopback, and of single layers in isolation.

The main benchmark starts a server, drives it with load generators in separate processes, and
measures throughput, latency and CPU time. Results depend on the machine and vary over time, so they
are meaningful mainly in comparison with other results of the same run.

To keep comparisons fair:

- Servers are measured alternately, on the same disk, and each result row uses fresh servers.
- All load generators use raw sockets instead of client libraries.
- A result is the median of several rounds, and is shown with their range.

Read the files of the main benchmark in this order:

1. `throughput.py` and `measurement.py`: the whole run, and one round against one server.
2. `servers/` and `host.py`: the systems under test, and the machine.
3. `loaders/`: the load.
4. `rounds.py` and `report.py`: the results.

Each other benchmark is in the module that is named after its subcommand: `capacity/`,
`entries.py`, `evaluation.py`, `failover.py`, `fleet/`, `layers.py` and `workflows.py`.
"""
