"""The connections, DNS lookups and timers of automatic membership (`raftd/node/auto_membership`)."""
