"""The limits on memory, disk space and quotas (docs/sizing.md: Limits).

The leader replicates the smallest memory limit of the members, and the disk limit of a majority.
The size of the state is estimated from replicated data alone, after each entry, so all nodes take
the same decisions:

1. Every request that adds jobs passes one admission, with one definition of its cost (I52).
2. Producers are rejected first. Work that has started has a further allowance, and the later
   stages of a pipeline have room beyond it (`depths.py`, I53).
3. Results, errors and idempotency keys are *kept data*, which is never rejected for lack of space.
   Each kind has a budget. Beyond it, the cluster evicts from the user who holds most of that kind.

Read `sizes.py`, `allowances.py` and `memory_estimate.py`, then `request_costs.py` and
`admission.py`. `upkeep.py` ends each entry. For kept data, `kept_data.py` records the owners and
ages, `budgets.py` computes the limits, and `eviction.py` enforces them. `abandoned_sets.py` finds
the sets that must not stop producers. `framework_results.py` stores the results of the frameworks,
and `memory_and_disk_limits.py` tracks low memory and disk space. `largest_holders.py` serves
`raftd status`.
"""
