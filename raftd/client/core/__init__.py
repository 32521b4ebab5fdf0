"""The logic that all clients share, without I/O."""
