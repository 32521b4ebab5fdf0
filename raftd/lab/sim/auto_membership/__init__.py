"""Simulate automatic membership: machines that start without ids, their volumes, and DNS.

`raftd sim --auto-membership` runs this scenario. Machines run the production code of
`raftd/server/node/auto_membership` around a complete node. Clients only put jobs, because the main
scenario covers the queue and the details of Raft.

Read `plan.py` for the faults, then `machine.py`, `world.py`, `checks.py` and `run.py`.
"""
