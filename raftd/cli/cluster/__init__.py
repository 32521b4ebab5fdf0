"""Commands that run a node, show the status of nodes, and change the members or the leader."""
