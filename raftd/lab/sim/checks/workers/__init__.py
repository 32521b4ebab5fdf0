"""Checks of the rules that decide when a worker loses a job, and at what cost.

Each check observes the entries and job events of a state machine, and does not use the model.

Read `silence.py` and `stop_time.py` for the end of a reservation, and `failures.py` for its
consequences. `checkpoints.py` checks what a job keeps between its attempts, and its wake-ups.
"""
