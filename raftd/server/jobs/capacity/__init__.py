"""The limits on memory, disk space and quotas (docs/operating/sizing.md: Limits).

An *allowance* is extra room beyond the memory limit, which only one kind of data can use:

    26/16 ┬─ all allowances are used up
          │   5/16  results, errors, idempotency keys, result sets and history: 1/16 for each
          │   1/16  new tubes, so that workers can start
          │   1/16  jobs from the later stages of a pipeline
          │   3/16  jobs that running tasks put in order to finish
    16/16 ┼─ THE LIMIT: producers are rejected, until the queue is below 90% of it
          │   jobs, tubes and sessions
          │   result sets, which count toward the limit for up to 12/16
          │   other results, errors, keys and history, in whatever space is left
        0 ┴

A *result set* is the results that one parent job or Celery chord needs. Results, errors and
idempotency keys are *kept data*. The space that one kind of kept data may use is its *budget*.

The leader replicates the smallest memory limit of the members, and the disk limit of a majority.
After each log entry, each node estimates the size of the queue from replicated data alone, so all
nodes make the same decisions:

1. Every request that adds jobs passes the same checks, with one definition of its cost (I52).
2. Producers are rejected first, so that running tasks can finish and the queue can drain (I53).
3. Kept data is never rejected for lack of space. If one kind exceeds its budget, the cluster evicts
   from the user who holds the most of it.

For jobs, read `sizes.py`, `allowances.py` and `memory_estimate.py`, then `request_costs.py`,
`admission.py`, `depths.py` and `headroom.py`. `memory_and_disk_limits.py` tracks whether space is
low.

For kept data, `kept_data.py` records owners and ages, `budgets.py` computes the budgets, and
`eviction.py` enforces them when `upkeep.py` ends an entry. `abandoned_sets.py` finds the result
sets that must not stop producers. `framework_results.py` stores the results of frameworks, and
`largest_holders.py` serves `raftd status`.
"""
