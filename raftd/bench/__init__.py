"""The former package of the benchmarks, which are now in `raftd.lab.bench`."""
