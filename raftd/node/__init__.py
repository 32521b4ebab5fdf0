"""A member of the cluster: Raft, the state machine and storage in one event loop, without sockets.

`loop.py` drives the node, once per reactor iteration. `gateway.py` and `session.py` carry local
clients' commands to the leader, and `reads.py` runs linearizable reads. `admission.py` decides
which peers are accepted, and `admin.py` processes operator requests. `proposals.py` makes the
leader's own proposals. `compaction.py` and `backups.py` take snapshots, `disk_space.py` monitors
the disk, and `job_events.py` stores recent job events.
"""
