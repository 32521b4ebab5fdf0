"""Snapshots of the queue: their format, and how they are written and read."""
