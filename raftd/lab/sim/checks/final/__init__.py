"""The phases that end a run, after fault injection has stopped.

Each phase acts on the cluster, and waits for the result that an invariant promises.

Read `convergence.py` first. It repairs the cluster, and then runs `full_disks.py`,
`damaged_jobs.py` and `altered_state.py` if the seed calls for them. `draining.py`, `keys.py` and
`turns.py` run applications on copies of the final state.
"""
