"""The evaluation of alerting rules with promtool."""

import shutil
import subprocess

import pytest
import yaml

_FIRING = 'count by (alertname, cluster, severity, tube) (ALERTS{alertstate="firing"})'


def assert_alerts(directory, cases, query=_FIRING):
    """Evaluate `alerts.yml` in a directory. A case has series, and the alerts' labels by time."""
    if not shutil.which("promtool"):
        pytest.skip("prometheus is not installed")
    tests = [
        {
            "interval": "1m",
            "input_series": series,
            "promql_expr_test": [
                {
                    "expr": query,
                    "eval_time": time,
                    "exp_samples": [{"labels": f"{{{text}}}", "value": 1} for text in alerts],
                }
                for time, alerts in expected.items()
            ],
        }
        for series, expected in cases
    ]
    (directory / "test.yml").write_text(
        yaml.safe_dump({"rule_files": ["alerts.yml"], "tests": tests})
    )
    subprocess.run(["promtool", "test", "rules", "test.yml"], cwd=directory, check=True)
