"""Test `raftd init`, `user add` and `grant`, their URLs, and the remedies in refusals."""

import json
import re
import shlex
import urllib.error
import urllib.request

import pytest

from raftd.cli.security import roles
from raftd.client import Client, NotAuthorized, Successor
from raftd.server.pki.authority import new_client, save, update_revocation_list
from raftd.server.pki.pem import read_certificates
from raftd.tasks import App
from raftd.testing.local_cluster import LocalCluster
from raftd.work.reserving.burst import DependentJobs
from tests.clusters.secure import SecureCluster
from tests.packages.client.harness import url
from tests.support import forks

pytestmark = pytest.mark.slow


def run(cluster, line, user_url=None):
    arguments = [*shlex.split(line), "--url", user_url or cluster.operator_url]
    return forks.run("raftd", *arguments, cwd=cluster.directory)


def find_url(result):
    assert result.returncode == 0, result.stderr
    return shlex.split(re.search("export RAFTD_URL=(.*)", result.stdout + result.stderr)[1])[0]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with LocalCluster(tmp_path_factory.mktemp("users and roles"), 1) as cluster:
        cluster.leader()
        cluster.operator_url = find_url(run(cluster, "init root --out root.token", url(cluster)))
        yield cluster


def find_grants(cluster, name):
    (user,) = json.loads(run(cluster, f"user list {name} --json").stdout)
    return {(grant["right"], grant["tubes"]) for grant in user["grants"]}


def test_roles_are_ordinary_grants(cluster):
    result = run(cluster, "user add ann --role producer --role worker --tubes 'a*' --out ann")
    assert re.search(r"put,work,read +a\*", result.stdout)
    assert find_grants(cluster, "ann") == {("put", "a*"), ("work", "a*"), ("read", "a*")}
    with Client(find_url(result)) as queue:
        assert queue.peek(queue.put("answers", "yes")).body == b"yes"


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ("root --out again", "user root already exists"),
        ("../eve --out again", "user: must be"),
        ("eve --tubes mail --out again", "--tubes requires --role"),
        ("eve --role worker --tubes 'a*b*' --out again", "tubes: must be"),
        ("eu.shop --role celery --out again", "has a period"),
        ("eve --out root.token/again", "Not a directory"),
    ],
)
def test_rejected_user_leaves_no_credentials(cluster, arguments, error):
    assert error in run(cluster, f"user add {arguments}").stderr
    assert not list(cluster.directory.glob("again/*"))
    assert "does not exist" in run(cluster, "user list eve").stderr


def test_default_tubes_cannot_overlap_those_of_another_user(cluster):
    result = run(cluster, "user add store --role tasks")
    assert (result.returncode, 'App("store")' in result.stdout) == (0, True)
    assert 'In Node.js, use `new Client()` with tubes such as "store.mail"' in result.stdout
    (cluster.directory / "users.yaml").write_text("a.b: {role: worker}\na: {role: tasks}")
    for command in "user add store.eu --role tasks", "user apply users.yaml":
        result = run(cluster, command)
        assert (result.returncode, "would overlap" in result.stderr) == (1, True)
    assert not {"store.eu", "a", "a.b"} & set(run(cluster, "user list").stdout.split())
    assert run(cluster, "user add store.web --role producer --tubes 'store.*'").returncode == 0


def test_a_monitor_sees_figures_but_no_job(cluster):
    id = run(cluster, "put billing DE02-7731").stdout.strip()
    monitor = find_url(run(cluster, "user add prometheus --role monitor --out prometheus"))
    for command in "status", "tubes", "stats billing":
        assert run(cluster, command, monitor).returncode == 0
    assert "billing" in run(cluster, "tubes", monitor).stdout
    for command in f"peek {id}", "jobs billing", "errors billing", "attention":
        result = run(cluster, command, monitor)
        assert (result.returncode > 0, "DE02" in result.stdout + result.stderr) == (True, False)


def test_overlap_with_another_application_is_reported(cluster):
    assert not run(cluster, "user add shopping --role celery").stderr
    result = run(cluster, "user add shop --role worker --tubes 'shop*'")
    assert result.returncode == 0
    assert "'shop*' of user shop overlap 'shopping' of user shopping" in result.stderr


@pytest.mark.parametrize(
    ("own", "role", "other", "overlaps"),
    [
        ("mail", "producer", "mail", True),
        ("mail.eu", "worker", "mail.*", True),
        ("mail.*", "worker", "*.eu", True),
        ("m*.eu", "worker", "mail*u", True),
        ("mail.*", "celery", "mailer.*", False),
        ("m*.eu", "worker", "m*.us", False),
        ("mail", "monitor", "mail", False),
        ("mail", "worker", "*", False),
    ],
)
def test_overlap_of_patterns(own, role, other, overlaps):
    assert bool(roles.find_overlap([own], roles.find_grants(role, "other", [other]))) == overlaps


def test_several_rights_and_patterns(cluster):
    run(cluster, "user add bob")
    run(cluster, "grant bob put,read 'a*' b")
    run(cluster, "revoke bob put 'a*' b")
    assert "separate rights with commas" in run(cluster, "grant bob put work mail").stderr
    assert "quote a pattern" in run(cluster, "grant bob put root.token cluster.yaml").stderr
    assert find_grants(cluster, "bob") == {("read", "a*"), ("read", "b")}


def finish_with_successor(queue):
    queue.reserve("own", timeout=0).delete(put=[Successor("next", "")])


@pytest.mark.parametrize(
    ("request_", "remedy"),
    [
        (lambda queue: queue.put("results;x", ""), "grant NAME put 'results;x'"),
        (lambda queue: queue.reserve("own", "a", "b", timeout=0), "grant NAME work a b"),
        (lambda queue: queue.stats("mail"), "grant NAME observe mail"),
        (lambda queue: list(queue.find("mail")), "grant NAME read mail"),
        (lambda queue: queue.cancel(queue.put("own", "")), "grant NAME manage own"),
        (lambda queue: queue.delete(queue.put("own", "")), "grant NAME manage own"),
        (lambda queue: (queue.put("own", ""), finish_with_successor(queue)), "grant NAME put next"),
        (lambda queue: queue.put("own.secret", ""), "revoke NAME put '*.secret' --deny"),
    ],
)
def test_refusal_names_the_command_that_helps(cluster, tmp_path, request_, remedy):
    name = f"user{tmp_path.name[-1]}"
    remedy = remedy.replace("NAME", name)
    line = f"user add {name} --role django --tubes 'own*' --out {tmp_path}"
    with Client(find_url(run(cluster, line))) as queue:
        if "deny" in remedy:
            run(cluster, f"grant {name} put '*.secret' --deny")
        with pytest.raises(NotAuthorized, match=f"user {name} lacks the right") as refusal:
            request_(queue)
        assert f"`raftd {remedy}`" in str(refusal.value)
        assert run(cluster, remedy).returncode == 0
        request_(queue)


def test_status_and_http_explain_a_refusal(cluster):
    user_url = find_url(run(cluster, "user add cat --role producer --out cat"))
    output = " ".join(run(cluster, "status", user_url).stdout.split())
    assert "has refused the request" in output
    assert "`raftd grant cat observe '*'`" in output
    token = (cluster.directory / "cat" / "cat.token").read_text().strip()
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
    for path, body, remedy in [
        ("v1/tubes/mail/jobs", b'{"body": ""}', "put mail"),
        ("v1/reserve", b'{"tubes": ["cat"]}', "work cat"),
        ("v1/tubes/cat", None, "observe cat"),
        ("v1/tubes/cat/search", None, "read cat"),
        ("metrics", None, "observe '*'"),
    ]:
        address = f"http://127.0.0.1:{cluster.address(1, 'http')[1]}/{path}"
        with pytest.raises(urllib.error.HTTPError) as refusal:
            urllib.request.urlopen(urllib.request.Request(address, body, headers))
        with refusal.value as response:
            assert f"`raftd grant cat {remedy}`" in json.load(response)["detail"]


def test_refusal_does_not_name_a_hidden_dead_letter_tube(cluster):
    user_url = find_url(run(cluster, "user add dan --role celery --out dan"))
    run(cluster, "tube set dan max_attempts=2 dead_letter=hidden")
    with Client(user_url) as queue, pytest.raises(NotAuthorized) as refusal:
        queue.set_policy("dan", {"max_attempts": 3})
    assert "hidden" not in str(refusal.value)


def test_declaration_does_not_name_a_hidden_dead_letter_tube(cluster):
    user_url = find_url(run(cluster, "user add eve --role worker --out eve"))
    app = App("eve", url=cluster.operator_url)
    app.task(name="mail", dead_letter="hidden")(lambda: None)
    app.apply()
    with Client(user_url) as queue:
        assert queue.policy("eve.mail").declared
        assert "hidden" not in str(queue.policy("eve.mail"))
        app.prepare_cluster(queue)  # the declaration is in force


@pytest.mark.extended
@pytest.mark.parametrize("verifies_clients", [True, False])
def test_token_is_issued_only_if_it_suffices(tmp_path, verifies_clients):
    cluster = SecureCluster(tmp_path, 1)
    cluster.tls_options = {"verify_clients": verifies_clients}
    with cluster:
        cluster.leader()
        cluster.operator_url = cluster.url()
        run(cluster, "init tester")
        result = run(cluster, "user add app --role producer --out app")
        if verifies_clients:
            assert "ca.key is not next to ca.pem" in result.stderr
            assert "does not exist" in run(cluster, "user list app").stderr
        else:
            with Client(find_url(result)) as queue:
                assert queue.put("app", "")


@pytest.mark.extended
def test_new_user_does_not_get_the_key_of_a_removed_user(tmp_path):
    with SecureCluster(tmp_path, 1) as cluster:
        cluster.leader()
        cluster.operator_url = cluster.url()
        save(cluster.files, "ca", cluster.authority)
        run(cluster, "init tester")
        save(cluster.files, "bob", new_client(cluster.authority, "cluster", "bob", 1))
        find_url(run(cluster, "user add bob --role worker --out old"))
        assert "raftd tls revoke" in run(cluster, "user remove bob").stderr
        add = "user add bob --role monitor --out new"
        assert "may belong to the removed user bob" in run(cluster, add).stderr
        (cluster.files / "bob.key").unlink()
        assert "may belong to the removed user bob" in run(cluster, add).stderr
        old = read_certificates(tmp_path / "old/bob.pem")
        update_revocation_list(cluster.files, cluster.authority, old)
        find_url(run(cluster, add))
        assert read_certificates(tmp_path / "new/bob.pem")[0].public_key() != old[0].public_key()
        assert "user bob already exists" in run(cluster, "user add bob --out again").stderr


def test_token_with_less_than_a_day_left_is_listed_in_hours(cluster):
    run(cluster, "token create root shift --expires 750m")
    assert "token shift, 12 h left" in run(cluster, "user list root").stdout


@pytest.fixture(scope="module")
def hidden(cluster):
    """The URL of a user who may manage the tubes `hidden*` but not read them, and a job there."""
    user_url = find_url(run(cluster, "user add hal --role worker --tubes 'hal*' --out hal"))
    run(cluster, "grant hal put,manage 'hidden*' 'hal*'")
    with Client(cluster.operator_url) as queue:
        queue.set_policy("hidden", {"max_attempts": 3})
        queue.put("hal", "kept")
        return user_url, queue.put("hidden", "secret")


@pytest.mark.extended
@pytest.mark.parametrize(
    "line",
    ["peek ID", "job ID", "wait ID", "replay ID", "schedule show any", "jobs hal --state dead"],
)
def test_report_of_an_absence_mentions_hidden_tubes(cluster, hidden, line):
    user_url, id = hidden
    text = run(cluster, line.replace("ID", str(id)), user_url).stderr
    assert "; only the tubes that user hal may read were checked" in text
    assert "hidden" not in text
    assert "were checked" not in run(cluster, line.replace("ID", "999999")).stderr


@pytest.mark.parametrize(
    ("policy", "options"),
    [("null", ""), ("{max_attempts: 5}", ""), ("{max_attempts: 3}", "--dry-run")],
)
def test_policy_of_a_hidden_tube_is_not_taken_as_absent(cluster, hidden, policy, options):
    (cluster.directory / "policies.yaml").write_text(f"hidden: {policy}")
    result = run(cluster, f"tube apply policies.yaml {options}", hidden[0])
    assert result.returncode == 1
    assert "user hal lacks the right read on tube hidden" in result.stderr


def test_policy_of_a_hidden_tube_can_be_created(cluster, hidden):
    (cluster.directory / "policies.yaml").write_text("hidden-new: {max_attempts: 5}")
    assert run(cluster, "tube apply policies.yaml", hidden[0]).returncode == 0


def test_export_says_that_it_omits_hidden_tubes(cluster, hidden):
    assert "omits the tubes that user hal may not read" in run(cluster, "export", hidden[0]).stderr
    assert "omits" not in run(cluster, "export").stderr


def test_burst_says_that_it_cannot_check_hidden_children(hidden):
    with Client(hidden[0]) as queue:
        with queue.parent("hal.parents", "parent") as parent:
            parent.put("hidden.children", "child", delay=3600)
        expected = DependentJobs(queue, ["hal.parents"], trusts_others=True).find_expected()
    assert expected.endswith("only the tubes that user hal may read were checked")
