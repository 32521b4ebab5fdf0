"""The peers that a node dials and accepts."""
