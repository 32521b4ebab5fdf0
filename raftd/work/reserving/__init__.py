"""The reservation of a worker's jobs: prefetching and bursts.

By default, a worker subscribes to its tubes, and `prefetch.py` decides how many jobs to prefetch. A
prefetched job that does not start soon is handed back, so it never waits behind a slow job for
long.

With `--burst`, a worker requests jobs one at a time. `burst.py` decides when the burst ends, and
`postponed_jobs.py` which delayed jobs it awaits.

`source.py` hands out the jobs of either kind while slots are free, and retires the process at
`--max-jobs` or `--max-memory`.
"""
