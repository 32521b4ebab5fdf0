"""`raftd backup` and `raftd restore`. The implementation is in `raftd/server/backups/`."""
