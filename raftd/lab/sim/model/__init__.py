"""The reference model of the queue.

The model is a second implementation of `raftd/server/jobs/` that favors simplicity over speed. Both
apply the same entries, and any difference in their replies or states is a violation. A change to
the behavior of the queue must therefore be made in both.

Read `queue.py` first. Each other module models the feature that it is named after.
"""
