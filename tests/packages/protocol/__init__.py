"""Tests of `raftd.protocol`."""
