"""Tests of `raftd.server.storage` on a simulated disk, which loses data that was not synced."""
