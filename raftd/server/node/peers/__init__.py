"""The peers that a node dials and accepts, and with which it compares its state.

Raft assumes that a node never forgets its votes or the entries that it has acknowledged. A wiped,
restored or cloned disk violates that assumption, so a peer's hello is checked before any of its
messages reach Raft (R28, R36).

Read `admission.py` for the checks of identity, then `rollback_detection.py` for outdated disks.
`feature_levels.py` tracks the peers' feature levels, and `dialling.py` selects the peers to connect
to. `comparison/` finds a node whose state differs from that of its peers. `commit_watch.py` asks
the leader for each commit while clients wait, and `slow_links.py` gives up on a slow leader.
`sign_outs.py` ends a user's browser sessions on the other nodes.
"""
