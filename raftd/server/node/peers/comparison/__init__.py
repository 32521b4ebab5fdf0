"""Find a node whose state differs from that of the others, and rebuild it.

Raft guarantees that all nodes apply the same entries. A bug or faulty memory can still give an
entry different effects on two nodes. Each node therefore hashes its state at log positions that all
nodes choose alike, and reports the hashes to its peers: a cheap *summary* every second, and a
*digest* of the whole state in each scrub (`raftd/server/jobs/snapshot/hashes.py`).

Each node draws its own conclusion from the reports. It has *diverged* if a majority of the voters
have the same hash, and its own is different. If hashes differ and none has a majority, the state is
*disputed*, and the nodes only report that. A node that has installed a leader's snapshot outvotes
only that leader, until a comparison of digests has confirmed its state.

Invariants (I58):

- A node gives up its state only for that of a leader, after it has kept a copy of its directory.
- A diverged node applies no entry, serves no client and sends no snapshot, even after a restart.
- Its log and its vote are not affected, so it counts toward the quorum, except during the transfer.

Read `verdict.py`, then `reports.py` for the exchange of hashes, `digests.py` for the comparison in
a scrub, and `rebuild.py` for the steps that follow a divergence.
"""
