"""The engine behind steps, waits and children.

Each attempt runs the task's function from its start. Every step, wait, child and result is an
*operation*, which returns when one of its checkpoints is stored. Two rules make each attempt take
the same path:

1. Operations return one at a time, in the order of their checkpoints, and only once the function
   has reacted to the previous one. This also holds in the attempt that stores them.
2. New work starts only when no operation can return.

An operation that cannot return parks its branch. When all branches are parked, the job is
suspended, and `Halted` unwinds the function. `stays.py` can spare it that for a short wait.

Read `journal.py`, which has these rules, and `tries.py`, which has those for a failing step.
Neither does I/O. `workflow.py` and `steps.py` do the work of the operations, with the requests in
`store.py`. `turns.py` blocks a branch until its turn, and `branches.py` observes asyncio for it.
`ending.py` decides the outcome of the attempt, and `checksums.py` distinguishes a loop's calls.
"""
