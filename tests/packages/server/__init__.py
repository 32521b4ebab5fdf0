"""Tests of `raftd.server`."""
