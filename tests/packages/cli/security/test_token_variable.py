"""$RAFTD_TOKEN together with a client certificate."""

import json
import os
import re
import shlex

import pytest

from raftd.client import Client, NotAuthorized
from raftd.server.pki.authority import write
from tests.clusters.secure import SecureCluster
from tests.support import forks

pytestmark = pytest.mark.slow


def run(cluster, line, url, token=""):
    environment = {**os.environ, "RAFTD_URL": url, "RAFTD_TOKEN": token}
    return forks.run("raftd", *line.split(), cwd=cluster.directory, env=environment)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """Return a cluster with the operator `tester`, their token, and the URL of the user `shop`."""
    with SecureCluster(tmp_path_factory.mktemp("variable"), 1) as cluster:
        write(cluster.files / "ca.key", cluster.authority.key_pem, is_secret=True)
        cluster.leader()
        run(cluster, "init tester --out operator.token", cluster.url())
        cluster.token = (cluster.directory / "operator.token").read_text().strip()
        added = run(cluster, "user add shop --role producer --out shop", cluster.url())
        cluster.shop_url = shlex.split(re.search("RAFTD_URL=(.*)", added.stdout)[1])[0]
        yield cluster


def identify(cluster, url):
    """Return the user of a command that has the operator's token, and its standard error."""
    result = run(cluster, "user whoami --json", url, cluster.token)
    return json.loads(result.stdout)[0]["name"], result.stderr


def test_url_of_a_new_user_ignores_the_variable(cluster, monkeypatch):
    assert identify(cluster, cluster.shop_url) == ("shop", "")
    monkeypatch.setenv("RAFTD_TOKEN", cluster.token)
    with Client(cluster.shop_url) as queue:
        assert queue.put("shop", "")
        with pytest.raises(NotAuthorized):
            queue.put("other", "")


def test_variable_overrides_another_certificate_with_one_warning(cluster, monkeypatch, caplog):
    url = cluster.url(certificate="shop")
    user, warning = identify(cluster, url)
    assert user == "tester"
    assert "as 'tester' with $RAFTD_TOKEN, although the certificate belongs to 'shop'" in warning
    monkeypatch.setenv("RAFTD_TOKEN", cluster.token)
    for _ in range(2):
        with Client(url) as queue:
            assert queue.put("other", "")
    assert caplog.messages == [warning.strip()]


def test_own_certificate_and_token_in_the_url_cause_no_warning(cluster):
    assert identify(cluster, cluster.url()) == ("tester", "")
    result = run(cluster, "user whoami", f"{cluster.shop_url}&token=operator.token")
    assert ("tester" in result.stdout, result.stderr) == (True, "")


def test_user_in_the_url_must_match_the_certificate(cluster):
    result = run(cluster, "user whoami", f"{cluster.url()}&user=shop")
    assert "the certificate belongs to 'tester', not to the user 'shop'" in result.stderr
