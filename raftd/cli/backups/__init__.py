"""`raftd backup` and `raftd restore`. The implementation is in `raftd/backups/`."""
