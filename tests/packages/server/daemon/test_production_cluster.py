"""A cluster as teams run it, with three nodes, TLS and users, through the loss of a machine."""

import ssl
from urllib.request import HTTPSHandler, ProxyHandler, build_opener

import pytest

from raftd.client import Client, NotAuthorized
from tests.clusters.secure import SecureCluster
from tests.packages.cli.harness import run


def read_metrics(cluster, node):
    context = ssl.create_default_context(cafile=cluster.secured.ca)
    context.load_cert_chain(cluster.secured.certificate, cluster.secured.key)
    opener = build_opener(ProxyHandler({}), HTTPSHandler(context=context))
    with opener.open("https://{}:{}/metrics".format(*cluster.address(node, "http"))) as reply:
        return reply.read().decode()


@pytest.mark.slow
def test_job_outlasts_the_loss_and_replacement_of_the_leader(tmp_path):
    with SecureCluster(tmp_path, 3) as cluster:

        def operate(*arguments):
            result = run(*map(str, arguments), "--url", cluster.url(*cluster.running))
            assert result.returncode == 0, result.stderr

        cluster.wait_for_followers()
        operate("init", "tester")
        operate("user", "add", "mail", "--role", "producer")
        operate("token", "create", "mail", "shop", "--out", tmp_path / "token")
        with Client(f"{cluster.url()}&token={tmp_path / 'token'}") as producer:
            id = producer.put("mail", "hello")
            with pytest.raises(NotAuthorized):
                producer.reserve("mail", timeout=0)

        cluster.kill(lost := cluster.leader())
        new = cluster.add_addresses()
        cluster.certify(new)
        cluster.modes[new] = "required"
        cluster.start(new)
        peer, client = (cluster.addresses[new][listener] for listener in ("peer", "client"))
        address = ("--host", "127.0.0.1", "--peer", peer, "--client", client)
        operate("member", "replace", lost, new, *address)

        with Client(cluster.url(new)) as worker, worker.reserve("mail", timeout=0) as job:
            assert (job.id, job.text) == (id, "hello")
        assert "raftd_jobs" in read_metrics(cluster, new)
