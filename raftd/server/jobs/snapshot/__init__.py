"""The encoding of the queue's state as a sequence of pieces.

A loaded state must behave exactly like the original (I11), so a snapshot preserves every order that
can affect a reply, such as the order of waiting sessions. Files and checksums are the concern of
`raftd/server/storage/snapshots.py`.

Read `format.py`, `write.py` and `read.py`, in that order. New state needs a change in all three,
but a side table only needs a `SideTablePiece`. `disposal.py` frees a state that a snapshot has
replaced.
"""
