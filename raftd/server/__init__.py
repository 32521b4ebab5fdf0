"""Everything that only a node needs.

A node applies the log of `raftd/raft/` to its copy of the queue, and serves that copy to clients.
`jobs/` and `node/` have no clock, file or socket of their own, and `storage/` takes its file system
as an argument. The simulator therefore runs the code of these three packages unchanged.

Read the packages in this order. Each imports only those before it:

1. `jobs/`: the replicated queue, and the effect of each log entry.
2. `storage/`: the data directory.
3. `node/`: the loop that combines Raft, the queue and the data directory.
4. `config.py` and `pki/`: the configuration file, and certificates.
5. `listeners/` and `web/`: the protocols on Twisted, the HTTP API and the dashboard.
6. `daemon/` and `tap.py`: the assembly of a process, for `raftd serve` and `twistd raftd`.
7. `backups/`: backups, restores and the recovery of a data directory.
"""
