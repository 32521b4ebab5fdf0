"""The limits on memory, disk space and quotas (docs/sizing.md: Memory). Since feature level 9.

The leader replicates the smallest memory limit of the members. The size of the state is estimated
from replicated data alone, after each entry, so all nodes take the same decisions:

1. Every request that adds data passes one admission, with one definition of its cost (I52).
2. Producers are rejected first. Work that has started has a further allowance (I53).
3. Results, values and idempotency keys are kept for convenience. They never cause a rejection, and
   are evicted when they exceed their share.

Read `sizes.py`, `allowances.py` and `memory_estimate.py`, then `request_costs.py` and
`admission.py`. `kept_data.py` records the owner and age of kept data, `framework_results.py` stores
the results of the frameworks, and `kept_data_eviction.py` ends each entry.
`memory_and_disk_limits.py` tracks low memory and disk space, and `key_sweep.py` completes the
upgrade to level 10.
"""
