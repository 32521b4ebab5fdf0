"""The differences between feature levels, and the rules that only older levels use.

A cluster runs at an older level during an upgrade, and so does a node that replays an old log. Each
entry must then have the same effect as in the version that wrote it, or the nodes would diverge.

`rules.py` names each difference, and is the only module of the state machine that knows the number
of a level. An older rule of more than a line is in this package:

- `old_limits.py`: below level 9, the leader reports low memory, and tables have fixed sizes.
- `old_budget.py`: at level 9, all kept data shares one budget.
- `old_requests.py`: below level 10, results, result records and schedules are admitted differently.
- `upgrade_sweep.py` converts the state that these rules leave behind.

These modules contain only what differs, and call today's code for the rest. A change to that code
therefore affects old levels too, unless it depends on a new rule. `tests/releases/test_replay.py`
compares the effects with those in each released version.
"""
