"""A member of the cluster: Raft, the state machine and storage in one event loop, without sockets.

`node.py` drives the node, once per reactor iteration. `gateway/batches.py` and
`gateway/ordered_channel.py` carry local clients' commands to the leader, and `reads.py` runs
linearizable reads. `peers/admission.py` decides which peers are accepted, and `admin.py` processes
operator requests. `leader/proposals.py` makes the leader's own proposals. `snapshots/compaction.py`
and `snapshots/backups.py` take snapshots, `snapshots/disk_space.py` monitors the disk, and
`monitoring/job_events.py` stores recent job events.
"""
