"""A last phase of a seed, in which one fault lasts, after TigerBeetle's liveness mode.

The other phases check liveness only after they have healed their faults. They miss a node that is
slow instead of dead, and retries that sustain an overload. Here, a majority stays healthy, or all
nodes are equally slow, and the cluster must serve its clients meanwhile. Writes and messages
between nodes take time by their size. Clients know all addresses, and choose their nodes.

The phase starts a new cluster with the default settings, because its bounds would not hold with
the small limits of other plans. It thus depends only on the seed, and `raftd sim --lasting-fault`
runs it alone. The safety checks run as in the other phases.

Read `plan.py`, `faults.py`, `clients.py`, `checks.py` and `run.py`.
"""
