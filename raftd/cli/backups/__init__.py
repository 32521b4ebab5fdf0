"""`raftd backup` and `raftd restore`, and the files that they write and read."""
