"""Real nodes on this machine, for the demo, benchmarks and tests."""
