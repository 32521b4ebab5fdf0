"""`raftd user apply`."""

import json
import re

import pytest

from raftd.cli.security.user_file import read_users
from raftd.common.errors import CommandRefused
from tests.clusters.secure import SecureCluster
from tests.packages.cli.harness import run

USERS = """
shop: {role: celery, quota: {jobs_per_s: 1_000}}
2024: {role: [producer, worker], tubes: mail*, deny: {work: [mail.secret]}}
admin: {role: operator}
"""


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("", "contains no users"),
        ("- name: shop", "expected a mapping"),
        ("shop:", "user 'shop': has no value"),
        ("shop: celery", "user 'shop': Expected `object | null`"),
        ("shop: {rol: celery}", "unknown field `rol`"),
        ("shop: {role: chef}", "unknown role 'chef': must be one of producer, "),
        ("shop: {tubes: mail}", "tubes requires a role"),
        ("shop: {grant: {write: mail}}", "unknown right 'write': must be one of put, "),
        ("shop: {grant: {put: a*b*}}", "tubes: must be"),
        ("shop: {quota: {tubes: -1}}", "tubes: must be"),
        ("a b: {}", "user 'a b': user: must be"),
        (f"shop: {{role: worker, tubes: {[f't{n}' for n in range(51)]}}}", "has 102 grants"),
    ],
)
def test_invalid_file_is_rejected(tmp_path, text, error):
    (tmp_path / "users.yaml").write_text(text)
    with pytest.raises(CommandRefused, match=re.escape(error)):
        read_users(str(tmp_path / "users.yaml"))


@pytest.mark.extended
@pytest.mark.slow
def test_file_can_be_applied_repeatedly_and_removes_only_on_request(tmp_path):
    with SecureCluster(tmp_path, 1) as cluster:
        cluster.leader()
        url = ("--url", cluster.url(certificate="node-1"))

        def apply(text, *options, status=0, error=""):
            (tmp_path / "users.yaml").write_text(text)
            result = run("user", "apply", str(tmp_path / "users.yaml"), *url, *options)
            assert result.returncode == status, result.stderr
            assert error in result.stderr
            return result.stdout

        def list_users():
            return {user["name"]: user for user in json.loads(run(*listing).stdout)}

        listing = ("user", "list", "--json", *url)
        plan = apply(USERS, "--dry-run", status=2)
        assert plan.startswith("admin:\n  +user\n  +put *\n")
        assert list_users() == {}
        assert apply(USERS) == plan
        assert apply(USERS) == apply(USERS, "--prune", "--dry-run") == ""

        assert run("token", "create", "shop", *url).returncode == 0
        before = list_users()
        assert before["shop"]["quota"]["jobs_per_s"] == 1000
        fewer = "admin: {role: operator}\n2024: {role: worker, tubes: mail*}\n"
        assert apply(f"{fewer}shop: {{}}", error="the file lists: 2024, shop") == ""
        apply(f"{fewer}new: {{}}\nbad: {{role: chef}}", status=1)
        assert list_users().keys() == before.keys()

        assert apply(f"{fewer}shop: {{role: celery}}", "--prune") == (
            "2024:\n  -put mail*\n  -deny work mail.secret\nshop:\n  +quota: none\n"
        )
        assert len(list_users()["shop"]["tokens"]) == 1
        many = [f"t{n}" for n in range(50)]
        apply(f"{fewer}shop: {{role: worker, tubes: {many}}}", "--prune")
        assert len(list_users()["shop"]["grants"]) == 100
        assert apply("2024: null") == "2024:\n  -user\n"
        assert apply("admin: {role: operator}", "--prune") == "shop:\n  -user\n"
        apply("other: {}", "--prune", status=1)
        assert "admin" in list_users()

        assert run("token", "create", "admin", *url).returncode == 0
        apply("ann: {role: operator}")
        assert apply("ann: {grant: {observe: mail}}")
        assert apply("ann: {role: monitor}", status=1, error="put,work,read,manage,operate") == ""
        assert run("revoke", "ann", "put,work,read,manage,operate", "*", *url).returncode == 0
        assert apply("ann: {role: monitor}") == "ann:\n  +observe *\n"
        assert run("grant", "ann", "operate", "*", *url).returncode == 0
        assert apply("ann: {role: monitor}", error="keep more than the file lists") == ""
