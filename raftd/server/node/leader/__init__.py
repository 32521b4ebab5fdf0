"""The entries that a node proposes while it is the leader.

The state machine cannot observe clocks, disks or connections. The leader observes them and records
its conclusions as entries, which all nodes then apply identically. This package keeps no durable
state: a new leader continues from the replicated state.

Read `forwards.py` for clients' batches, then `timers.py` and `proposals.py` for the leader's own
entries. `reachability.py` reports the nodes that do not respond, and `schedules.py` proposes
scheduled jobs at the times that `cron.py` computes.
"""
