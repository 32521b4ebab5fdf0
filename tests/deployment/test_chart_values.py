"""The users and policies of the chart through upgrades and rollbacks, with a local node."""

import shutil
import subprocess
import sys

import pytest
import yaml

from tests.deployment.harness import LocalRelease
from tools.generate_chart_files import CHART

pytestmark = [pytest.mark.extended, pytest.mark.slow]

FIRST = {"policies": {"mail": {"max_attempts": 5}}}
MISTAKE = {
    "users": {
        "shop": {"role": "operator", "deny": {"put": "mail"}, "quota": {"connections": 1}},
        "guest": {"role": "monitor"},
        "manual": {"grant": {"put": "mail", "read": "mail"}, "quota": {"tubes": 9}},
    },
    "policies": {name: {"ttl_s": 5} for name in ("mail", "shop", "application")},
}


@pytest.fixture
def release(tmp_path, monkeypatch):
    """A release in which an application and an operator have made changes of their own."""
    release = LocalRelease(tmp_path, monkeypatch, has_node=True)
    try:
        release.run_job(1, **FIRST)
        policies = {"application": {"expires_s": 600, "backoff": {"initial_s": 1}}}
        release.administer("tube", "apply", "/dev/stdin", input=policies)
        users = {"manual": {"grant": {"put": "mail"}, "quota": {"tubes": 3}}}
        release.administer("user", "apply", "/dev/stdin", input=users)
        release.administer("grant", "shop", "read", "reports")
        yield release
    finally:
        release.nodes.close()


@pytest.mark.parametrize("prune", [False, "applied"])
def test_rollback_undoes_the_later_revisions(release, prune):
    before = release.list_items()
    release.run_job(2, prune=prune, **MISTAKE)
    release.administer("token", "create", "shop", "only")  # the only operator with a token
    assert release.list_items()["grant shop operate *"]
    release.run_job(2, prune=prune, **MISTAKE)  # Kubernetes can run a Job twice
    release.run_job(
        3, prune=prune, users=MISTAKE["users"], policies=MISTAKE["policies"] | {"b": {}}
    )
    release.run_job(1, prune=prune, **FIRST)
    assert release.list_items() == before
    release.run_job(5, prune="applied", **FIRST)
    assert release.list_items() == before


def test_rollback_undoes_a_job_that_has_failed_halfway(release, monkeypatch):
    before = release.list_items()
    cluster = sys.modules["apply"].Cluster
    apply = cluster.apply
    with monkeypatch.context() as patch:
        patch.setattr(cluster, "apply", lambda *args, **kw: apply(*args, **kw) or sys.exit("ended"))
        with pytest.raises(SystemExit, match="ended"):
            release.run_job(2, **MISTAKE)
    release.run_job(1, **FIRST)
    assert release.list_items() == before


def test_without_pruning_upgrades_and_new_installations_remove_nothing(release):
    release.run_job(2, **MISTAKE)
    before = release.list_items()
    release.run_job(3)
    release.run_job(4, policies={"shop": {"ttl_s": 1}})
    release.run_job(3)
    assert release.list_items() == before
    release.installation = "second"
    release.run_job(1)
    assert release.list_items() == before


def test_pruning_removes_what_has_left_the_values_or_all_that_they_lack(release):
    before = release.list_items()
    users = {name: MISTAKE["users"][name] for name in ("shop", "guest")}
    del release.secrets["applied"]
    release.run_job(2, prune="applied", **FIRST)
    assert release.list_items() == before
    release.run_job(3, users=users, **FIRST)
    release.run_job(4, prune=False)
    assert "user guest" in release.list_items()
    release.run_job(5, prune=yaml.safe_load((CHART / "values.yaml").read_text())["prune"])
    del before["policy mail"]
    assert release.list_items() == before
    release.run_job(6, users=users)
    release.run_job(7, prune=True)
    foreign = ("manual", "application", "reports")
    assert release.list_items().keys() == {
        item for item in before if not any(name in item for name in foreign)
    }


def test_invalid_policies_change_no_user(release):
    before = release.list_items()
    cycle = {"a": {"dead_letter": "b"}, "b": {"dead_letter": "a"}}
    with pytest.raises(SystemExit, match="cycle"):
        release.run_job(2, users=MISTAKE["users"], policies=cycle)
    assert release.list_items() == before


def test_node_applies_the_values_only_if_the_cluster_has_no_users(release):
    def run_script():
        script = shutil.copy(CHART / "files/apply.py", release.directory)
        command = [sys.executable, script, "--config", release.nodes.config]
        subprocess.run(command, check=True, timeout=60)

    before = release.list_items()
    release.write_values(**MISTAKE)
    run_script()
    assert release.list_items() == before
    release.write_values(**FIRST)
    release.nodes.kill(1)
    shutil.rmtree(release.directory / "data")
    release.start_node()
    assert not release.list_items()
    run_script()
    assert {"user operator", "grant shop put shop", "policy mail"} <= release.list_items().keys()
