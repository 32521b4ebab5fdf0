"""Commands that start their own clusters, real or simulated, to test or measure raftd."""
