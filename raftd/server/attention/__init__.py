"""The detection of trouble, for the dashboard, `raftd attention` and the metrics.

A symptom is reported only if it is unlikely to be noise: with thousands of tubes, a rule that errs
once in a thousand would always show a false alarm. `docs/reference/alerts.md` lists the thresholds.

Read `symptoms.py`, then `progress.py` for the rules about jobs that do not finish, and `rules.py`
for the other rules. Each rule states the harm to jobs. `concerns.py` applies the rules to
everything, and ranks the results by that harm.
"""
