"""Commands that read or repair a node's data directory, without a connection to the cluster."""
