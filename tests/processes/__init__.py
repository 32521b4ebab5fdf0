"""Tests that run real `twistd raftd` processes, with SIGKILL simulating machine failure."""
