"""`raftd chaos`: faults in a cluster of real nodes."""
