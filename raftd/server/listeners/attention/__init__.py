"""The detection of trouble, for the dashboard, `raftd attention` and the alerts.

Only this package judges a tube. The dashboard shows its sentences, and the alerts for Prometheus
select its symptoms from the metric `raftd_symptom`, so all three agree.

A symptom is reported only if it is unlikely to be noise: with thousands of tubes, a rule that errs
once in a thousand would always show a false alarm. The thresholds precede the rules.

Scripts depend on the exit status of `raftd attention`, and operators on the documented thresholds
of the alerts. A case that crosses such a threshold without evident harm is therefore a notice,
which the alert selects.

Read `symptoms.py`, then `progress.py` for the rules about jobs that do not finish, and `rules.py`
and `silent_workers.py` for the other rules. Each rule states the harm to jobs. `concerns.py`
applies the rules to everything, and ranks the results by that harm.
"""
