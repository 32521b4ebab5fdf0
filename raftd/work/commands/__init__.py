"""The commands of `raftd work --exec`.

Invariant: when an attempt is stopped or its worker dies, the processes of its command are killed.

Read `runner.py`, which runs a command for each job, then `guard.py`, which ends commands, and
`raftd/common/system/process_trees.py`, which finds their processes. The guard also ends the
subprocesses of functions.
"""
