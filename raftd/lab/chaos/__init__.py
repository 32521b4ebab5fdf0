"""`raftd chaos`: faults in a cluster of real nodes.

The simulator replaces sockets, threads, processes and disks, so it cannot find bugs in the code
that uses them. This package tests that code. It runs real nodes, routes their peer connections
through a proxy, and injects faults while clients record their requests and replies. Timing is real,
so a run cannot be repeated exactly.

A run checks these invariants:

- The nodes' logs agree.
- The recorded replies match those that the simulator's reference model derives from the log
  (`raftd/lab/sim/checks/recorded_calls.py`).
- The Python clients put and complete each job exactly once.
- Jobs respect their tube's attempt limit, and a schedule puts one job per occurrence.
- Every wait ends with the right outcome, time limits stop hanging handlers, and no job runs again
  after its cancel.
- Groups keep their order and limit, a parent runs after its children, the last of the puts that
  replace each other runs, and no step of a pipeline is lost or doubled.

Read `run.py` for the faults and the final checks, then `proxy.py`. The clients are in
`raw_clients.py`, `python_clients.py`, `policy_clients.py`, `control_clients.py` and
`workflow_clients.py`.
"""
