"""The entries that a node proposes while it is the leader."""
