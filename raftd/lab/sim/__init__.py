"""A single-process cluster simulator with a virtual clock, network and disks.

The simulator runs the production code of `raftd/server/node/` and the packages below it. A seed
determines the cluster's options, a plan of faults and client requests, and every delay. A failure
can therefore be replayed exactly, and its plan can be reduced to the events that cause it.

A run checks safety while faults are injected, and checks liveness after they stop and while one
fault lasts. The expected replies come from a separate, simple model of the queue. Deliberate bugs,
called mutants, verify that the checks can fail.

Invariants:

- A run depends only on its options and events: not on real time, threads or hash order.
- Faults are limited to those that raftd is designed to tolerate or detect.
- The model shares no code with `raftd/server/jobs/`, so the two are unlikely to have the same bug.
- Only mutants access private attributes of production code.

Read the files in this order:

1. `seed.py` and `plan.py`: one run, and how it is generated.
2. `simulation.py`, `traced.py`, `aging.py` and `environment/`: the simulated world.
3. `clients/`, `faults/` and `damage.py`: the events.
4. `checks/`, `model/` and `lasting/`: the verification.
5. `minimise.py` and `mutants/`: tools for failures and for the checks themselves.

`auto_membership/` is a second scenario, and `cluster.py` is a cluster without random faults for
tests.
"""
